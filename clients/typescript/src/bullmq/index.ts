// Runs code that was written for BullMQ. The classes here have BullMQ's names and methods, and only
// translate:
//
// - A BullMQ *queue* is one job of sched, because the names of BullMQ's jobs are free text.
// - A BullMQ *job* is a call. Its arguments are the job's name, data and options (`records.ts`).
// - A *job scheduler* is a schedule of that job (`schedulers.ts`).
//
// In this folder, "job" has BullMQ's meaning, and sched's side is named "task" and "run".

export { DelayedError, RateLimitError, UnrecoverableError, WaitingError } from "./errors.js";
export { Job } from "./job.js";
export type {
  BackoffOptions,
  DeduplicationOptions,
  JobsOptions,
  KeepJobs,
  RepeatOptions,
} from "./options.js";
export { type BulkJob, type JobType, Queue, type QueueOptions } from "./queue.js";
export { QueueEvents, type QueueEventsOptions } from "./queue-events.js";
export type { JobProgress, JobState } from "./records.js";
export type { JobSchedulerJson, JobTemplate } from "./schedulers.js";
export { FlowProducer } from "./unsupported.js";
export { Worker } from "./worker.js";
export type { Processor, WorkerOptions } from "./worker-options.js";
