"""The processes of a worker: their pool, their supervisor, the code that runs jobs in
them, and their output.
"""
