export { App, type AppOptions } from "./app.js";
export type { Context } from "./context.js";
export type { Duration } from "./duration.js";
export * from "./errors.js";
export type { Handle } from "./handle.js";
export type { EnqueueOptions, Handler, Job, JobOptions } from "./job.js";
export type { components, paths } from "./openapi.js";
export type { Schema } from "./values.js";
export type { Worker, WorkerOptions } from "./worker/worker.js";
