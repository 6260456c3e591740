// Ends the processes that handlers have started.
//
// A process whose parent has exited can no longer be found by its ancestry. So each program of an
// attempt gets a *mark*, an entry in its environment that its descendants inherit.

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
  const matches = new Set(roots);
  const parents = new Map<number, number>();

  for (const pid of listProcesses()) {
    const stat = readProcessFile(pid, "stat");
    if (stat) {
      parents.set(pid, parseParent(stat));
    }

    const environment = readProcessFile(pid, "environ")?.split("\0");
    if (environment?.some((entry) => marks.includes(entry))) {
      matches.add(pid);
    }
  }

  // The loop also visits the processes that it adds, and so finds all descendants.
  for (const ancestor of matches) {
    for (const [pid, parent] of parents) {
      if (parent === ancestor) {
        matches.add(pid);
      }
    }
  }

  return [...matches];
}

function listProcesses(): number[] {
  const names = ignoringErrors(() => readdirSync("/proc")) ?? [];
  return names.map(Number).filter(Boolean);
}

function readProcessFile(pid: number, name: string): string | undefined {
  return ignoringErrors(() => readFileSync(`/proc/${pid}/${name}`, "latin1"));
}

/** Returns the parent's id from `PID (NAME) STATE PARENT …`. The name may contain any character. */
function parseParent(stat: string): number {
  const afterName = stat.slice(stat.lastIndexOf(")"));
  const [, , parent] = afterName.split(" ");
  return Number(parent);
}

export function signalAll(pids: number[], signal: NodeJS.Signals): void {
  for (const pid of pids) {
    ignoringErrors(() => process.kill(pid, signal));
  }
}

/**
 * Kills the processes that `findProcesses` returns. It first freezes them with SIGSTOP and repeats
 * the search until no new process appears, because a running process could start more children.
 */
export function killAll(roots: number[], marks: string[]): void {
  const frozenPids: number[] = [];

  for (let round = 0; round < FREEZE_ROUNDS_MAX; round++) {
    const pids = findProcesses([...roots, ...frozenPids], marks);
    const newPids = pids.filter((pid) => pid !== process.pid && !frozenPids.includes(pid));
    if (newPids.length === 0) {
      break;
    }

    signalAll(newPids, "SIGSTOP");
    frozenPids.push(...newPids);
  }

  signalAll(frozenPids, "SIGKILL");
}

/** Returns the result of `work`, or `undefined` if it throws. */
export function ignoringErrors<T>(work: () => T): T | undefined {
  try {
    return work();
  } catch {
    return undefined;
  }
}
