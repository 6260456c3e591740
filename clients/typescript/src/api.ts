// Types for the JSON bodies of the HTTP API. The build generates `openapi.ts` from the OpenAPI
// description.

import type { components, paths } from "./openapi.js";

type Schemas = components["schemas"];
type Poll = paths["/poll"]["post"];
type Json<Body> = Body extends { content: { "application/json": infer Document } }
  ? Document
  : never;

export type HttpError = Schemas["HttpError"];
export type TaskDocument = Schemas["TaskDocument"];
export type RunDetails = Schemas["RunDetails"];
export type Step = Schemas["StepView"];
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
