// Handlers share one process. This module tells which of them has caused an event of that process, from the asynchronous context that
// follows a handler into its promises, timers and sockets.

import { AsyncLocalStorage, createHook } from "node:async_hooks";
import type { ChildProcess } from "node:child_process";
import { subscribe } from "node:diagnostics_channel";
import { syncBuiltinESMExports } from "node:module";
import { wrapStream } from "./output.js";

/** Receives the output, child processes and uncaught errors of one attempt. */
export interface Scope {
  readonly ticket: number;
  write(text: string): void;
  adopt(child: ChildProcess): void;
  /** Throws if the attempt must not change the working folder. */
  prepareFolderChange(target: string): void;
  /** Handles an uncaught error, which would otherwise end the process. */
  contain(error: unknown): void;
}

export const scopes = new AsyncLocalStorage<Scope | undefined>();
/** The last uncaught error that came from outside any handler. */
export let fatalError: unknown;
let isWatching = false;

/** Passes output, child processes, changes of folder and uncaught errors to their scopes. Outside of handlers, all stays as it is. */
export function watchProcess(): void {
  if (isWatching) return;
  isWatching = true;
  for (const stream of [process.stdout, process.stderr]) wrapStream(stream, () => scopes.getStore());
  subscribe("child_process", (message) => scopes.getStore()?.adopt((message as { process: ChildProcess }).process));
  const chdir = process.chdir;
  process.chdir = (folder) => {
    scopes.getStore()?.prepareFolderChange(folder);
    chdir(folder);
  };
  syncBuiltinESMExports();
  // A lasting listener of `uncaughtException` would also swallow the errors of the rest of the program.
  process.on("uncaughtExceptionMonitor", (error) => {
    const scope = scopes.getStore();
    if (scope) process.once("uncaughtException", () => scope.contain(error));
    else fatalError = error;
  });
}

/** Returns a hook that names the scope of each callback before it runs. It slows all promises down while it is enabled. */
export function createTurnHook(onTurn: (scope: Scope | undefined) => void): ReturnType<typeof createHook> {
  return createHook({ before: () => onTurn(scopes.getStore()) });
}
