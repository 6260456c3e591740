// Copies a handler's stdout and stderr, including its `console` messages, into the output of its
// run.

import { constants, readFileSync } from "node:fs";
import { Socket } from "node:net";
import { stripVTControlCharacters } from "node:util";
import { BACKLOG_BYTES_MAX, BackgroundWriter } from "./log.js";

/** Maximum size of the output tail that the node stores for an attempt. */
export const TAIL_BYTES_MAX = 16 * 1024;

/**
 * Wraps `stream.write`, so that a handler's output is also copied to the receiver that
 * `findReceiver` returns. A handler's writes never block or fail, even if the stream is closed or
 * full.
 *
 * The wrapper is never removed, because other libraries may have wrapped `stream.write` again on
 * top of it.
 */
export function wrapStream(
  stream: NodeJS.WriteStream & { fd: number },
  findReceiver: () => { write(text: string): void } | undefined,
): void {
  const write = stream.write;
  const background =
    stream instanceof Socket && !stream.isTTY ? new BackgroundWriter(stream.fd) : undefined;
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
      // Ignore a failed write to the worker's log, because the same text was already added to the
      // run's output.
    }
    return true;
  };
}

/**
 * Whether writes to a descriptor block. In Node.js, a pipe becomes blocking as soon as a child
 * process inherits it.
 */
function isBlocking(descriptor: number): boolean {
  try {
    const flags = /flags:\s+(\d+)/.exec(
      readFileSync(`/proc/self/fdinfo/${descriptor}`, "utf8"),
    )![1]!;
    return (parseInt(flags, 8) & constants.O_NONBLOCK) === 0;
  } catch {
    return false;
  }
}

/** Keeps the last part of an attempt's output. */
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
