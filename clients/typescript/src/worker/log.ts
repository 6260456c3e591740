import { write } from "node:fs";

/** Maximum amount of output that is buffered for a slow log. Further output is dropped. */
export const BACKLOG_BYTES_MAX = 8 * 1024 * 1024;
/** Pause before another write to a non-blocking descriptor that was full. */
const RETRY_MS = 20;

/** Writes to a descriptor in order, without waiting for it, and ignores errors. */
export class BackgroundWriter {
  #chunks: Buffer[] = [];
  /** Number of buffered bytes, including those of the write in progress. */
  #bytes = 0;
  #droppedBytes = 0;

  constructor(readonly descriptor: number) {}

  write(chunk: Buffer): void {
    if (chunk.length === 0 || this.#bytes >= BACKLOG_BYTES_MAX) return void (this.#droppedBytes += chunk.length);
    this.#chunks.push(chunk);
    if ((this.#bytes += chunk.length) === chunk.length) this.#flush();
  }

  #flush(data = Buffer.concat(this.#chunks.splice(0))): void {
    write(this.descriptor, data, (error, written) => {
      if (error?.code === "EAGAIN") return void setTimeout(() => this.#flush(data), RETRY_MS);
      const done = error ? data.length : written;
      if ((this.#bytes -= done) > 0) return this.#flush(done < data.length ? data.subarray(done) : undefined);
      if (this.#droppedBytes) this.write(Buffer.from(`\nsched: ${this.#droppedBytes} bytes did not fit into this log\n`));
      this.#droppedBytes = 0;
    });
  }
}
