// Ends the processes that handlers have started.

import { readdirSync, readFileSync } from "node:fs";

/** Returns these processes and their descendants. Without /proc, it finds none of those. */
export function withDescendants(roots: number[]): number[] {
  if (roots.length === 0) return [];
  const parents = new Map<number, number>();
  for (const pid of ignoringErrors(() => readdirSync("/proc").map(Number).filter(Boolean)) ?? []) {
    const stat = ignoringErrors(() => readFileSync(`/proc/${pid}/stat`, "latin1"));
    if (stat) parents.set(pid, Number(stat.slice(stat.lastIndexOf(")")).split(" ")[2]));
  }
  const found = new Set(roots);
  for (const ancestor of found) for (const [pid, parent] of parents) if (parent === ancestor) found.add(pid);
  return [...found];
}

export function signalAll(pids: number[], signal: NodeJS.Signals): void {
  for (const pid of pids) ignoringErrors(() => process.kill(pid, signal));
}

/** A process can end at any moment. */
function ignoringErrors<T>(work: () => T): T | undefined {
  try {
    return work();
  } catch {
    return undefined;
  }
}
