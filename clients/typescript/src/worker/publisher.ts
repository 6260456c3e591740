import { setTimeout as sleep } from "node:timers/promises";
import type { AppReply, HttpError } from "../api.js";
import { isTemporary, type Transport } from "../cluster/transport.js";
import { Refused } from "../errors.js";
import { type SessionOptions, warn } from "./threads.js";

/** Interval at which the jobs are published while all workers agree on them. */
const SETTLED_INTERVAL_MS = 10_000;

/** Interval after an error, and while other workers disagree about a job. */
const UNSETTLED_INTERVAL_MS = 2000;

/**
 * Tells the cluster which jobs this version of the application has. A worker gets only runs of the
 * jobs that its version has published. If several versions run during a deployment, the node
 * decides whose options apply.
 */
export class Publisher {
  readonly #onFirstAccepted: () => void;
  #pause = new AbortController();

  constructor(onFirstAccepted: () => void) {
    this.#onFirstAccepted = onFirstAccepted;
  }

  /**
   * Publishes again at once. The cluster may have forgotten this version while the worker had no
   * contact.
   */
  wake(): void {
    this.#pause.abort();
  }

  /**
   * Publishes at intervals, until `isWanted` returns false. If the cluster rejects the jobs for
   * good before it has ever accepted them, this stops and returns the error. Any other error is
   * only logged.
   */
  async run(
    transport: Transport,
    { app, version, jobs }: SessionOptions,
    isWanted: () => boolean,
  ): Promise<HttpError | undefined> {
    const path = transport.inNamespace(`/apps/${app}/tasks`, { version });
    let lastWarning = "";
    let hasPublished = false;

    while (isWanted()) {
      this.#pause = new AbortController();
      const { signal } = this.#pause;

      let isSettled = false;
      try {
        const reply = await transport.call<AppReply>("PUT", path, JSON.stringify(jobs));
        for (const text of reply.warnings) {
          warn(text);
        }
        isSettled = reply.waiting_for.length === 0;

        if (!hasPublished) {
          this.#onFirstAccepted();
        }
        hasPublished = true;
      } catch (error) {
        const httpError = error instanceof Refused ? error.httpError : undefined;
        const cause = describeInvalidJob(httpError, jobs) ?? (error as Error).message;
        const advice =
          httpError?.status === 403 ? "; a worker needs a token with the role app" : "";
        const detail = `cannot publish the jobs of ${app}: ${cause}${advice}`;

        if (httpError && !isTemporary(httpError) && !hasPublished) {
          return { ...httpError, detail };
        }
        if (detail !== lastWarning) {
          lastWarning = detail;
          warn(detail);
        }
      }

      // The sleep rejects if `wake` ends it early.
      const intervalMs = isSettled ? SETTLED_INTERVAL_MS : UNSETTLED_INTERVAL_MS;
      await sleep(intervalMs, undefined, { signal }).catch(() => {});
    }

    return undefined;
  }
}

/** Returns a text such as `shop.send: policy.tries: is 0`, if the error is in a field of a job. */
function describeInvalidJob(
  httpError: HttpError | undefined,
  jobs: SessionOptions["jobs"],
): string | undefined {
  // The path of the field begins with the job's index in the request.
  const path = /^\[(\d+)\]\.(.+)$/.exec(httpError?.field ?? "");
  if (!path || !httpError?.field_error) {
    return undefined;
  }

  const [, index, field] = path;
  return `${jobs[Number(index)]?.name}: ${field}: ${httpError.field_error}`;
}
