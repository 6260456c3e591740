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
    if (chunk.length === 0) {
      return;
    }
    if (this.#bytes >= BACKLOG_BYTES_MAX) {
      this.#droppedBytes += chunk.length;
      return;
    }

    const wasIdle = this.#bytes === 0;
    this.#chunks.push(chunk);
    this.#bytes += chunk.length;
    if (wasIdle) {
      this.#writeChunks();
    }
  }

  #writeChunks(): void {
    const data = Buffer.concat(this.#chunks);
    this.#chunks = [];
    this.#writeData(data);
  }

  /** Writes all of `data`, and then the chunks that have arrived meanwhile. */
  #writeData(data: Buffer): void {
    write(this.descriptor, data, (error, writtenBytes) => {
      if (error?.code === "EAGAIN") {
        setTimeout(() => this.#writeData(data), RETRY_MS);
        return;
      }

      // After any other error, the data is dropped.
      const doneBytes = error ? data.length : writtenBytes;
      this.#bytes -= doneBytes;

      if (doneBytes < data.length) {
        this.#writeData(data.subarray(doneBytes));
      } else if (this.#bytes > 0) {
        this.#writeChunks();
      } else if (this.#droppedBytes > 0) {
        this.write(Buffer.from(`\nsched: ${this.#droppedBytes} bytes did not fit into this log\n`));
        this.#droppedBytes = 0;
      }
    });
  }
}
