"""The processes of a worker: their pool, supervisor, jobs, messages and output."""
