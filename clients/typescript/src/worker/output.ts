// Copies what a handler writes to stdout and stderr, and so also through `console`, into the output of its run.

import { constants, readFileSync } from "node:fs";
import { Socket } from "node:net";
import { stripVTControlCharacters } from "node:util";
import { BACKLOG_BYTES_MAX, BackgroundWriter } from "./log.js";

/** The node keeps only this much of the end of an attempt's output. */
export const TAIL_BYTES_MAX = 16 * 1024;

/**
 * Copies what handlers write to their receivers. A handler neither waits for the log, nor learns that it is closed or full.
 *
 * The wrapper stays for the life of the process, because others may have wrapped it in turn.
 */
export function wrapStream(
  stream: NodeJS.WriteStream & { fd: number },
  findReceiver: () => { write(text: string): void } | undefined,
): void {
  const write = stream.write;
  const background = stream instanceof Socket && !stream.isTTY ? new BackgroundWriter(stream.fd) : undefined;
  stream.on("error", () => {});
  stream.write = (...args: [string | Uint8Array, ...unknown[]]) => {
    const receiver = findReceiver();
    if (!receiver) return Reflect.apply(write, stream, args);
    receiver.write(stripVTControlCharacters(Buffer.from(args[0]).toString()));
    if (typeof args.at(-1) === "function") setImmediate(args.pop() as () => void);
    try {
      if (background && isBlocking(stream.fd)) background.write(Buffer.from(args[0]));
      else if (stream.writableLength < BACKLOG_BYTES_MAX) Reflect.apply(write, stream, args);
    } catch {
      // A failed write to the log is harmless, because the run's output already has a copy.
    }
    return true;
  };
}

/** Whether writes to a descriptor block. A pipe of Node.js becomes blocking as soon as a child process inherits it. */
function isBlocking(descriptor: number): boolean {
  try {
    const flags = /flags:\s+(\d+)/.exec(readFileSync(`/proc/self/fdinfo/${descriptor}`, "utf8"))![1]!;
    return (parseInt(flags, 8) & constants.O_NONBLOCK) === 0;
  } catch {
    return false;
  }
}

/** The end of an attempt's output. */
export class OutputTail {
  #text = "";
  #bytes = 0;

  append(text: string, bytes: number): void {
    this.#bytes += bytes;
    this.#text += text;
    if (this.#text.length > 2 * TAIL_BYTES_MAX) this.#text = this.#text.slice(-TAIL_BYTES_MAX);
  }

  toReport(): { output: string; output_size: number } {
    const tail = Buffer.from(this.#text).subarray(-TAIL_BYTES_MAX);
    const firstCharacter = tail.findIndex((byte) => (byte & 0xc0) !== 0x80);
    return { output: tail.subarray(firstCharacter).toString(), output_size: this.#bytes };
  }
}
