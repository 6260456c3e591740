// Types for the JSON bodies of the HTTP API. The build generates `openapi.ts` from the OpenAPI
// description.

import type * as openapi from "./openapi.js";

/** The routes of the HTTP API by their path, each with its parameters, bodies and responses. */
export type paths = openapi.paths;

/** The named types of the HTTP API, such as `components["schemas"]["RunDetails"]`. */
export type components = openapi.components;

type Schemas = components["schemas"];
type Poll = paths["/poll"]["post"];
type Json<Body> = Body extends { content: { "application/json": infer Document } }
  ? Document
  : never;

/** The document with which a node says why a request has failed, as in RFC 9457. */
export type HttpError = Schemas["HttpError"];

export type TaskDocument = Schemas["TaskDocument"];
export type RunDetails = Schemas["RunDetails"];
export type Step = Schemas["StepView"];

/** The reply to a step. With `needs_room`, the fields of the step may be missing. */
export type WrittenStep = Step & { needs_room?: boolean };
export type EnqueuedCalls = Schemas["EnqueuedCalls"];

export type AppReply = Json<paths["/apps/{app}/tasks"]["put"]["responses"][200]>;
export type PollRequest = Json<Poll["requestBody"]>;
export type PollReply = Json<Poll["responses"][200]>;
export type Assignment = PollReply["start"][number];
export type RunningReport = NonNullable<PollRequest["running"]>[number];
export type EndedReport = NonNullable<PollRequest["ended"]>[number];

/** Whether an attempt must never overlap another attempt of its run. */
export function isExclusive(assignment: Assignment): boolean {
  return assignment.kill_after_ms !== undefined;
}
