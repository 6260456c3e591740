// Ends the processes that handlers have started.

import { readdirSync, readFileSync } from "node:fs";

/**
 * Maximum number of rounds in which `killAll` searches for processes. A limit is needed because
 * another user's process cannot be frozen, and could keep starting new processes forever.
 */
const FREEZE_ROUNDS_MAX = 5;

/**
 * Returns the environment entry (`NAME=value`) that marks every program that the given attempt
 * starts.
 */
export function markOf(attempt: string): string {
  return `SCHED_STARTED_BY=${process.pid}/${attempt}`;
}

/**
 * Returns the process ids in `roots`, the processes whose environment contains any of `marks`, and
 * all their descendants. If `/proc` is not available, it returns only `roots`.
 */
export function findProcesses(roots: number[], marks: string[]): number[] {
  const [found, parents] = [new Set(roots), new Map<number, number>()];
  for (const pid of ignoringErrors(() => readdirSync("/proc").map(Number).filter(Boolean)) ?? []) {
    const [stat, environment] = ["stat", "environ"].map((name) =>
      ignoringErrors(() => readFileSync(`/proc/${pid}/${name}`, "latin1")),
    );
    if (stat) parents.set(pid, Number(stat.slice(stat.lastIndexOf(")")).split(" ")[2]));
    if (environment?.split("\0").some((entry) => marks.includes(entry))) found.add(pid);
  }
  for (const ancestor of found)
    for (const [pid, parent] of parents) if (parent === ancestor) found.add(pid);
  return [...found];
}

export function signalAll(pids: number[], signal: NodeJS.Signals): void {
  for (const pid of pids) ignoringErrors(() => process.kill(pid, signal));
}

/**
 * Kills the processes that `findProcesses` returns. It first freezes them with SIGSTOP and repeats
 * the search until no new process appears, because a running process could start more children.
 */
export function killAll(roots: number[], marks: string[]): void {
  const frozen: number[] = [];
  for (let round = 0; round < FREEZE_ROUNDS_MAX; round++) {
    const found = findProcesses([...roots, ...frozen], marks).filter(
      (pid) => pid !== process.pid && !frozen.includes(pid),
    );
    if (found.length === 0) break;
    signalAll(found, "SIGSTOP");
    frozen.push(...found);
  }
  signalAll(frozen, "SIGKILL");
}

/** Returns the result of `work`, or `undefined` if it throws. */
export function ignoringErrors<T>(work: () => T): T | undefined {
  try {
    return work();
  } catch {
    return undefined;
  }
}
