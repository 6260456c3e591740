import type { BatchAnswer, ChangedTask, Problem } from "../api.js";
import { PartlyEnqueued, Refused } from "../errors.js";
import type { Handle } from "../handle.js";
import type { AnyJob, Backend, EnqueueOptions } from "../job.js";
import { ClusterHandle } from "./handle.js";
import { isTemporary, Transport, type TransportOptions } from "./transport.js";

/** Maximum size of a batch. It stays below the node's limits for a request, which are 1,000 tasks and 4 MiB. */
const BATCH_TASKS_MAX = 500;
const BATCH_BYTES_MAX = 1024 * 1024;
/** Timeout for the first try of a batch. It is long, because an early retry would only add to the load of a slow cluster. */
const BATCH_TRY_MS = 8000;

export class ClusterBackend implements Backend {
  // This field is private, so that logging an `App` does not reveal the token.
  readonly #options: TransportOptions;
  #transport: Transport | undefined;

  constructor(options: TransportOptions) {
    this.#options = options;
  }

  get options(): TransportOptions {
    return this.#options;
  }

  /** The transport is created at its first use, so that a module can define jobs before the environment is loaded. */
  get transport(): Transport {
    return (this.#transport ??= new Transport(this.#options));
  }

  handle(job: AnyJob, id: number): Handle<unknown> {
    return new ClusterHandle(this.transport, job, id);
  }

  async enqueue(job: AnyJob, calls: (string | undefined)[], options: EnqueueOptions): Promise<Handle<unknown>[]> {
    const documents = calls.map((args) => JSON.stringify(job.toTask(args && JSON.parse(args), options)));
    if (documents.length !== 1) return this.#submitBatches(job, documents);
    const path = this.transport.inNamespace("/tasks", options.key === undefined ? {} : { if_exists: options.ifExists ?? "keep" });
    const task = await this.transport.call<ChangedTask>({ method: "POST", path, body: documents[0] });
    return [this.handle(job, task.id)];
  }

  async #submitBatches(job: AnyJob, documents: string[]): Promise<Handle<unknown>[]> {
    const handles = new Array<Handle<unknown>>(documents.length);
    let offset = 0;
    // After a temporary rejection the whole batch is sent again. The idempotency key keeps accepted tasks from being created twice.
    const check = ({ results }: BatchAnswer) => {
      const problems: Problem[] = [];
      for (const [index, result] of results.entries()) {
        if ("id" in result) handles[offset + index] = this.handle(job, result.id);
        else problems.push(result);
      }
      if (problems[0]) throw new Refused(problems.find(isTemporary) ?? problems[0]);
    };
    try {
      for (const batch of splitIntoBatches(documents)) {
        await this.transport.call(
          { method: "POST", path: this.transport.inNamespace("/batch"), body: `[${batch.join()}]` },
          { check, tryMs: BATCH_TRY_MS },
        );
        offset += batch.length;
      }
    } catch (error) {
      throw handles.some(Boolean) ? new PartlyEnqueued([...handles], error as Error) : error;
    }
    return handles;
  }
}

function* splitIntoBatches(documents: string[]): Generator<string[]> {
  let batch: string[] = [];
  let bytes = 0;
  for (const document of documents) {
    batch.push(document);
    bytes += Buffer.byteLength(document);
    if (batch.length < BATCH_TASKS_MAX && bytes < BATCH_BYTES_MAX) continue;
    yield batch;
    [batch, bytes] = [[], 0];
  }
  if (batch.length > 0) yield batch;
}
