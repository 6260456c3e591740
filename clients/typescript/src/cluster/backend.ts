import type { EnqueuedCalls, TaskDocument } from "../api.js";
import { PartlyEnqueued } from "../errors.js";
import type { Handle } from "../handle.js";
import type { Headers } from "../hooks.js";
import { type AnyJob, type Backend, encodeOptions, type EnqueueOptions } from "../job.js";
import { ClusterHandle, sendAnswer } from "./handle.js";
import { ignoring, Transport, type TransportOptions } from "./transport.js";

/**
 * Maximum size of a batch, which becomes one entry of the cluster's log. A larger call is sent
 * alone.
 */
const BATCH_CALLS_MAX = 500;
const BATCH_BYTES_MAX = 1024 * 1024;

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
    return (this.#transport ??= new Transport(this.#options));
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
      for (const body of encodeBatches(encodeOptions(job, options, { headers }), calls)) {
        handles.push(...(await this.#post(body)).map((id) => this.handle(job, id)));
      }
    } catch (error) {
      throw handles.length > 0 ? new PartlyEnqueued(handles, error as Error) : error;
    }
    return handles;
  }

  send(calls: string[]): Promise<string[]> {
    return this.#post(`[${calls.join()}]`);
  }

  async #post(body: string | Buffer): Promise<string[]> {
    return (await this.#call<EnqueuedCalls>("POST", "/calls", {}, body)).runs;
  }

  answer(job: AnyJob, body: string): Promise<unknown> {
    return sendAnswer(
      this.transport,
      this.transport.inNamespace(`/tasks/${job.taskName}/answer`),
      body,
    );
  }

  async find(job: AnyJob, key: string): Promise<Handle<unknown> | undefined> {
    const page = await this.#call<{ runs: { run: string }[] }>("GET", "/runs", {
      task: job.taskName,
      key,
      limit: "1",
    }).catch(ignoring(404));
    return page?.runs[0] && this.handle(job, page.runs[0].run);
  }

  async putTask(name: string, task?: TaskDocument): Promise<void> {
    const path = `/tasks/${encodeURIComponent(name)}`;
    if (task) await this.#call("PUT", path, {}, JSON.stringify(task));
    else await this.#call("DELETE", path).catch(ignoring(404));
  }

  #call<Reply>(method: string, path: string, query = {}, body?: string | Buffer): Promise<Reply> {
    return this.transport.call(method, this.transport.inNamespace(path, query), body);
  }
}

/**
 * Returns the bodies of the requests that carry the calls. `head` is a call without its argument.
 */
function* encodeBatches(head: string, calls: (string | undefined)[]): Generator<Buffer> {
  let batch: string[][] = [];
  let bytes = 0;
  for (const args of calls) {
    const pieces = args === undefined ? [head] : [`${head.slice(0, -1)},"args":`, args, "}"];
    const size = pieces.reduce((sum, piece) => sum + Buffer.byteLength(piece), 0);
    if (batch.length === BATCH_CALLS_MAX || (bytes > 0 && bytes + size > BATCH_BYTES_MAX)) {
      yield encodeList(batch, bytes);
      [batch, bytes] = [[], 0];
    }
    batch.push(pieces);
    bytes += size;
  }
  if (batch.length > 0) yield encodeList(batch, bytes);
}

/**
 * Writes a JSON list from the pieces of its elements, which have `bytes` in all. Joining texts
 * would copy a large argument repeatedly.
 */
function encodeList(elements: string[][], bytes: number): Buffer {
  const body = Buffer.allocUnsafe(bytes + elements.length + 1);
  let end = 0;
  for (const pieces of elements) {
    for (const piece of [end === 0 ? "[" : ",", ...pieces]) end += body.write(piece, end);
  }
  body.write("]", end);
  return body;
}
