import { write } from "node:fs";

/** Output that waits for a slow log. More is dropped. */
export const BACKLOG_BYTES_MAX = 8 * 1024 * 1024;

/** Writes to a descriptor in order, without waiting for it, and ignores errors. */
export class BackgroundWriter {
  #chunks: Buffer[] = [];
  /** Includes what is being written. */
  #bytes = 0;

  constructor(readonly descriptor: number) {}

  write(chunk: Buffer): void {
    if (chunk.length === 0 || this.#bytes >= BACKLOG_BYTES_MAX) return;
    this.#chunks.push(chunk);
    if ((this.#bytes += chunk.length) === chunk.length) this.#flush();
  }

  #flush(): void {
    const data = Buffer.concat(this.#chunks.splice(0));
    write(this.descriptor, data, () => (this.#bytes -= data.length) > 0 && this.#flush());
  }
}
