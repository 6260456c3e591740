// Copies what a handler writes to stdout and stderr, and so also through `console`, into the output of its run.

import { AsyncLocalStorage } from "node:async_hooks";
import { stripVTControlCharacters } from "node:util";

/** The node keeps no more of an attempt's output. */
const TAIL_BYTES_MAX = 16 * 1024;

const receivers = new AsyncLocalStorage<(text: string) => void>();
let areStreamsWrapped = false;

/** Runs `work`. `receive` gets what it writes, also from its promises and timers. */
export function captureOutput<T>(receive: (text: string) => void, work: () => T): T {
  if (!areStreamsWrapped) [process.stdout, process.stderr].forEach(wrapStream);
  areStreamsWrapped = true;
  return receivers.run(receive, work);
}

/** The wrapper stays for the life of the process, because others may have wrapped it in turn. */
function wrapStream(stream: NodeJS.WriteStream): void {
  const write = stream.write;
  stream.write = (...args: [string | Uint8Array, ...unknown[]]) => {
    receivers.getStore()?.(stripVTControlCharacters(Buffer.from(args[0]).toString()));
    return Reflect.apply(write, stream, args);
  };
}

/** The end of an attempt's output. */
export class OutputTail {
  #text = "";
  #bytes = 0;

  append(text: string): void {
    this.#bytes += Buffer.byteLength(text);
    this.#text += text;
    if (this.#text.length > 2 * TAIL_BYTES_MAX) this.#text = this.#text.slice(-TAIL_BYTES_MAX);
  }

  toReport(): { output: string; output_size: number } {
    const tail = Buffer.from(this.#text).subarray(-TAIL_BYTES_MAX);
    const firstCharacter = tail.findIndex((byte) => (byte & 0xc0) !== 0x80);
    return { output: tail.subarray(firstCharacter).toString(), output_size: this.#bytes };
  }
}
