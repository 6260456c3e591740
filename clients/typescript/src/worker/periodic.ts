// Keeps the periodic tasks in the cluster in sync with the application's definitions. If several versions of the application run during a
// deployment, the node decides which version applies.

import { createHash } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import type { AppAnswer, Problem, TaskDocument } from "../api.js";
import type { Transport } from "../cluster/transport.js";
import { Refused } from "../errors.js";
import { warn } from "./threads.js";

const SETTLED_INTERVAL_MS = 60_000;
/**
 * Shorter interval between updates of the periodic tasks. This interval is used after an error, and while some workers run another version
 * of the application.
 */
const UNSETTLED_INTERVAL_MS = 2000;

export function versionOf(tasks: TaskDocument[]): string {
  return createHash("sha256").update(JSON.stringify(tasks)).digest("hex").slice(0, 16);
}

/**
 * Sends the task definitions to the cluster at intervals, until `isWanted` returns false. If the cluster rejects the definitions as
 * invalid, this stops and returns the error.
 */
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
      // After status 403, retry only at the long interval. That status is expected for a token with the role `worker`, which may not change
      // tasks.
      isSettled = problem?.status === 403;
      const { message } = error as Error;
      if (tasks.length > 0 && message !== warning) warn(`the periodic jobs of ${app} are not applied: ${message}`);
      warning = message;
    }
    await sleep(isSettled ? SETTLED_INTERVAL_MS : UNSETTLED_INTERVAL_MS);
  }
  return undefined;
}
