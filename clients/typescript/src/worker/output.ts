// Copies a handler's stdout and stderr, including its `console` messages, into the output of its
// run.
//
// The text thus goes to two places. The *run's output* is sent to the cluster with the attempt's
// report. The *worker's log* is the real stdout or stderr of this process. Whatever reads that log
// may be slow or gone, and this must not stall or fail a job. So the log may lose a handler's text.

import { constants, readFileSync } from "node:fs";
import { Socket } from "node:net";
import { stripVTControlCharacters } from "node:util";
import { BACKLOG_BYTES_MAX, BackgroundWriter } from "./log.js";

/** Maximum size of the output tail that the node stores for an attempt. */
export const TAIL_BYTES_MAX = 16 * 1024;

/**
 * Wraps `stream.write`, so that a handler's output is also copied to the receiver that
 * `findReceiver` returns. A handler's writes never block or fail, even if the stream is closed or
 * full. If `findReceiver` returns nothing, the write is passed on to the stream unchanged.
 *
 * The wrapper is never removed, because other libraries may have wrapped `stream.write` again on
 * top of it.
 */
export function wrapStream(
  stream: NodeJS.WriteStream & { fd: number },
  findReceiver: () => { write(text: string): void } | undefined,
): void {
  const originalWrite = stream.write;
  const isPipe = stream instanceof Socket && !stream.isTTY;
  const backgroundWriter = isPipe ? new BackgroundWriter(stream.fd) : undefined;

  // A failed write, for example to a closed pipe, emits an error event. Without a listener, Node.js
  // would throw it as an uncaught exception.
  stream.on("error", () => {});

  stream.write = (...args: [string | Uint8Array, ...unknown[]]) => {
    const receiver = findReceiver();
    if (!receiver) {
      return Reflect.apply(originalWrite, stream, args);
    }

    const chunk = args[0];
    const text = Buffer.from(chunk).toString();
    receiver.write(stripVTControlCharacters(text));

    // The handler may wait for the callback of its write. Call it without waiting for the worker's
    // log, which may never take the text.
    if (typeof args.at(-1) === "function") {
      const callback = args.pop() as () => void;
      setImmediate(callback);
    }

    // Copy the text to the worker's log. A direct write to a full, blocking pipe would freeze the
    // event loop, so it is done in the background. Either way, the text is dropped if the log is
    // `BACKLOG_BYTES_MAX` behind, because the backlog would otherwise fill the memory.
    try {
      if (backgroundWriter && isBlocking(stream.fd)) {
        backgroundWriter.write(Buffer.from(chunk));
      } else if (stream.writableLength < BACKLOG_BYTES_MAX) {
        Reflect.apply(originalWrite, stream, args);
      }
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
    const info = readFileSync(`/proc/self/fdinfo/${descriptor}`, "utf8");
    const octalFlags = /flags:\s+(\d+)/.exec(info)![1]!;
    return (parseInt(octalFlags, 8) & constants.O_NONBLOCK) === 0;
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
    if (this.#text.length > 2 * TAIL_BYTES_MAX) {
      this.#text = this.#text.slice(-TAIL_BYTES_MAX);
    }
  }

  toReport(): { output: string; output_size: number } {
    const tail = Buffer.from(this.#text).subarray(-TAIL_BYTES_MAX);

    // Skip the continuation bytes of a UTF-8 character whose start was cut off.
    const firstCharacter = tail.findIndex((byte) => (byte & 0xc0) !== 0x80);
    return { output: tail.subarray(firstCharacter).toString(), output_size: this.#bytes };
  }
}
