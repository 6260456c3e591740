// Attributes process-wide events, such as output and uncaught errors, to the handler that caused
// them. All handlers share one process, so this module uses the async context, which follows a
// handler into its promises, timers and sockets.

import { AsyncLocalStorage } from "node:async_hooks";
import type { ChildProcess } from "node:child_process";
import { subscribe } from "node:diagnostics_channel";
import { syncBuiltinESMExports } from "node:module";
import { wrapStream } from "./output.js";

/** Receives the output, child processes and uncaught errors of one attempt. */
export interface Scope {
  readonly ticket: number;
  write(text: string): void;

  /** Takes charge of a program that the attempt has started, so that a stop also ends it. */
  adopt(child: ChildProcess): void;

  /** Throws if the attempt must not change the working folder. */
  prepareFolderChange(target: string): void;

  /** Handles an uncaught error, which would otherwise end the process. */
  contain(error: unknown): void;
}

/** Holds the scope of the attempt whose code is running, or `undefined` outside of handlers. */
export const scopes = new AsyncLocalStorage<Scope | undefined>();

/** The last uncaught error that came from outside any handler. */
export let fatalError: unknown;

let isWatching = false;

/**
 * Installs hooks that route output, child processes, directory changes and uncaught errors to the
 * attempt that caused them. Code outside of handlers is not affected.
 */
export function watchProcess(): void {
  if (isWatching) {
    return;
  }
  isWatching = true;

  for (const stream of [process.stdout, process.stderr]) {
    wrapStream(stream, () => scopes.getStore());
  }
  watchChildProcesses();
  watchFolderChanges();
  watchUncaughtErrors();
}

function watchChildProcesses(): void {
  subscribe("child_process", (message) => {
    const { process: child } = message as { process: ChildProcess };
    scopes.getStore()?.adopt(child);
  });
}

function watchFolderChanges(): void {
  const originalChdir = process.chdir;
  process.chdir = (folder) => {
    scopes.getStore()?.prepareFolderChange(folder);
    originalChdir(folder);
  };

  // Also replace the `chdir` that ES modules import by name.
  syncBuiltinESMExports();
}

function watchUncaughtErrors(): void {
  // If a job's handler caused the uncaught error, catch that error with a one-time
  // `uncaughtException` listener. A permanent listener would also swallow errors from the rest of
  // the program.
  process.on("uncaughtExceptionMonitor", (error) => {
    const scope = scopes.getStore();
    if (scope) {
      process.once("uncaughtException", () => scope.contain(error));
    } else {
      fatalError = error;
    }
  });

  // A rejection does not become an uncaught error if anything listens for it, as Sentry does. A
  // listener of our own would have the same effect on the rest of the program, so watch the event
  // without one.
  const emitter: NodeJS.EventEmitter = process;
  const originalEmit = emitter.emit;
  emitter.emit = (event, ...args) => {
    const hasListeners = originalEmit.call(process, event, ...args);
    if (hasListeners && event === "unhandledRejection") {
      scopes.getStore()?.contain(args[0]);
    }
    return hasListeners;
  };
}
