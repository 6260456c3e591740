import type { EnqueuedCalls, TaskDocument } from "../api.js";
import { PartlyEnqueued } from "../errors.js";
import type { Handle } from "../handle.js";
import type { Headers } from "../hooks.js";
import { type AnyJob, type Backend, encodeOptions, type EnqueueOptions } from "../job.js";
import { ClusterHandle, sendAnswer } from "./handle.js";
import { ignoring, Transport, type TransportOptions } from "./transport.js";

/** Maximum number of calls in a batch, which becomes one entry of the cluster's log. */
export const BATCH_CALLS_MAX = 500;

/** Maximum size of the calls in a batch. A larger call is sent alone. */
export const BATCH_BYTES_MAX = 1024 * 1024;

/** The part of a page of runs that `find` reads. */
interface RunPage {
  runs: { run: string }[];
}

/** The backend that sends calls, answers and schedules to a real cluster. */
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

  /**
   * The transport is created at its first use, so that a module can define jobs before the
   * environment is loaded.
   */
  get transport(): Transport {
    this.#transport ??= new Transport(this.#options);
    return this.#transport;
  }

  handle(job: AnyJob, id: string): Handle<unknown> {
    return new ClusterHandle(this.transport, job, id);
  }

  async enqueue(
    job: AnyJob,
    calls: (string | undefined)[],
    options: EnqueueOptions,
    headers?: Headers,
  ): Promise<Handle<unknown>[]> {
    const handles: Handle<unknown>[] = [];
    try {
      const head = encodeOptions(job, options, { headers });
      for (const body of encodeBatches(calls.map((args) => withArguments(head, args)))) {
        const runs = await this.#postCalls(body);
        for (const run of runs) {
          handles.push(this.handle(job, run));
        }
      }
    } catch (error) {
      throw handles.length > 0 ? new PartlyEnqueued(handles, error as Error) : error;
    }

    return handles;
  }

  send(calls: string[]): Promise<string[]> {
    return this.#postCalls(`[${calls.join()}]`);
  }

  /** Enqueues any number of calls that are already encoded. Returns their runs. */
  async sendInBatches(calls: string[]): Promise<string[]> {
    const runs: string[] = [];
    for (const body of encodeBatches(calls.map((call) => [call]))) {
      runs.push(...(await this.#postCalls(body)));
    }
    return runs;
  }

  /** Sends a JSON list of calls, and returns the ids of their runs. */
  async #postCalls(body: string | Buffer): Promise<string[]> {
    const { runs } = await this.#request<EnqueuedCalls>("POST", "/calls", {}, body);
    return runs;
  }

  answer(taskName: string, body: string): Promise<unknown> {
    const path = this.transport.inNamespace(`/tasks/${taskName}/answer`);
    return sendAnswer(this.transport, path, body);
  }

  async find(job: AnyJob, key: string): Promise<Handle<unknown> | undefined> {
    const query = { task: job.taskName, key, limit: "1" };
    const page = await this.#request<RunPage>("GET", "/runs", query).catch(ignoring(404));

    const newest = page?.runs[0];
    return newest ? this.handle(job, newest.run) : undefined;
  }

  async putTask(name: string, task?: TaskDocument): Promise<void> {
    const path = `/tasks/${encodeURIComponent(name)}`;
    if (task) {
      await this.#request("PUT", path, {}, JSON.stringify(task));
    } else {
      await this.#request("DELETE", path).catch(ignoring(404));
    }
  }

  /** Sends a request in the application's namespace. */
  #request<Reply>(
    method: string,
    path: string,
    query = {},
    body?: string | Buffer,
  ): Promise<Reply> {
    return this.transport.call(method, this.transport.inNamespace(path, query), body);
  }
}

/**
 * Returns the pieces of a call's JSON. `head` is the JSON object with its other fields, and `args`
 * is the JSON of its argument, if it has one.
 */
function withArguments(head: string, args: string | undefined): string[] {
  // The argument becomes the last field, in front of the closing brace of `head`.
  return args === undefined ? [head] : [`${head.slice(0, -1)},"args":`, args, "}"];
}

/** Returns the bodies of the requests that carry the calls, each given as pieces of its JSON. */
function* encodeBatches(calls: string[][]): Generator<Buffer> {
  let batch: string[][] = [];
  let batchBytes = 0;

  for (const pieces of calls) {
    const callBytes = pieces.reduce((sum, piece) => sum + Buffer.byteLength(piece), 0);

    const wouldOverflow = batchBytes > 0 && batchBytes + callBytes > BATCH_BYTES_MAX;
    if (batch.length === BATCH_CALLS_MAX || wouldOverflow) {
      yield encodeList(batch, batchBytes);
      batch = [];
      batchBytes = 0;
    }

    batch.push(pieces);
    batchBytes += callBytes;
  }

  if (batch.length > 0) {
    yield encodeList(batch, batchBytes);
  }
}

/**
 * Writes a JSON list from the pieces of its elements, which have `bytes` in all. Joining texts
 * would copy a large argument repeatedly.
 */
function encodeList(elements: string[][], bytes: number): Buffer {
  // A bracket or a comma precedes each element, and a bracket follows the last one.
  const body = Buffer.allocUnsafe(bytes + elements.length + 1);

  let offset = 0;
  for (const pieces of elements) {
    const separator = offset === 0 ? "[" : ",";
    offset += body.write(separator, offset);
    for (const piece of pieces) {
      offset += body.write(piece, offset);
    }
  }

  body.write("]", offset);
  return body;
}
