// Keeps the cluster's periodic tasks equal to the application's. The node decides between the versions of a deployment.

import { createHash } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import type { AppAnswer, Problem, TaskDocument } from "../api.js";
import type { Transport } from "../cluster/transport.js";
import { Refused } from "../errors.js";
import { warn } from "./threads.js";

const SETTLED_INTERVAL_MS = 60_000;
/** Interval between updates while workers of another version run, and after an error. */
const UNSETTLED_INTERVAL_MS = 2000;

export function versionOf(tasks: TaskDocument[]): string {
  return createHash("sha256").update(JSON.stringify(tasks)).digest("hex").slice(0, 16);
}

/** Sends the tasks again and again, until `isWanted` says no. Returns the problem if they are invalid. */
export async function syncPeriodicTasks(
  transport: Transport,
  app: string,
  tasks: TaskDocument[],
  isWanted: () => boolean,
): Promise<Problem | undefined> {
  const path = transport.inNamespace(`/apps/${app}/tasks`, { version: versionOf(tasks) });
  const request = { method: "PUT", path, body: JSON.stringify(tasks) };
  let warning = "";
  while (isWanted()) {
    let isSettled: boolean;
    try {
      isSettled = (await transport.call<AppAnswer>(request)).waiting_for.length === 0;
    } catch (error) {
      const problem = error instanceof Refused ? error.problem : undefined;
      if (problem?.status === 400 || problem?.status === 422) {
        return { ...problem, detail: problem.detail.replace(/^\[(\d+)\]\./, (_, index) => `${tasks[index]?.name}: `) };
      }
      // The role `worker` may not change tasks.
      isSettled = problem?.status === 403;
      const { message } = error as Error;
      if (tasks.length > 0 && message !== warning) warn(`the periodic jobs of ${app} are not applied: ${message}`);
      warning = message;
    }
    await sleep(isSettled ? SETTLED_INTERVAL_MS : UNSETTLED_INTERVAL_MS);
  }
  return undefined;
}
