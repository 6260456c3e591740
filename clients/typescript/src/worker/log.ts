import { write } from "node:fs";

/** Maximum amount of output that is buffered for a slow log. Further output is dropped. */
export const BACKLOG_BYTES_MAX = 8 * 1024 * 1024;
/**
 * How long to wait before retrying a write that failed because a non-blocking descriptor was full.
 */
const RETRY_MS = 20;

/**
 * Writes chunks to a file descriptor in order, in the background. It never blocks the caller, and
 * it ignores write errors.
 */
export class BackgroundWriter {
  #chunks: Buffer[] = [];
  /** Number of buffered bytes, including the bytes that are being written now. */
  #bytes = 0;
  #droppedBytes = 0;

  constructor(readonly descriptor: number) {}

  write(chunk: Buffer): void {
    if (chunk.length === 0 || this.#bytes >= BACKLOG_BYTES_MAX)
      return void (this.#droppedBytes += chunk.length);
    this.#chunks.push(chunk);
    if ((this.#bytes += chunk.length) === chunk.length) this.#flush();
  }

  #flush(data = Buffer.concat(this.#chunks.splice(0))): void {
    write(this.descriptor, data, (error, written) => {
      if (error?.code === "EAGAIN") return void setTimeout(() => this.#flush(data), RETRY_MS);
      const done = error ? data.length : written;
      if ((this.#bytes -= done) > 0)
        return this.#flush(done < data.length ? data.subarray(done) : undefined);
      if (this.#droppedBytes)
        this.write(Buffer.from(`\nsched: ${this.#droppedBytes} bytes did not fit into this log\n`));
      this.#droppedBytes = 0;
    });
  }
}
