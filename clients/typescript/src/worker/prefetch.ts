// How many attempts a worker holds in reserve, unless its options say so.

import type { Ending } from "./threads.js";

/**
 * Time window for measuring throughput. By default, the worker prefetches as many jobs as it
 * finished quickly in the last window. That number is rounded down to a value in `PREFETCH_STEPS`,
 * because each change to the prefetch count costs the cluster a Raft commit.
 */
export const PREFETCH_WINDOW_MS = 250;

const PREFETCH_STEPS = [256, 64, 16];

/**
 * Longest run of a quick job. A longer one gains at most a tenth from a reserve, while the call of
 * a new group key would wait behind that reserve.
 */
const QUICK_MS_MAX = 50;

/** Whether an attempt counts for the prefetch. */
export function wasQuick({ started_at_ms, ended_at_ms }: Ending): boolean {
  return (ended_at_ms ?? Date.now()) - (started_at_ms ?? 0) <= QUICK_MS_MAX;
}

/**
 * Returns the prefetch count after a window in which `doneCount` quick handlers have ended. The
 * count rises at once, but falls only when less than half of it is used.
 */
export function nextPrefetch(prefetch: number, doneCount: number, slots: number): number {
  // With fewer ends than slots, the jobs are slow or slots are idle, and a reserve gains nothing. A
  // change would make the cluster check all attempts of the worker.
  const usefulCount = doneCount >= slots ? doneCount : 0;
  const fittingStep = PREFETCH_STEPS.find((step) => step <= usefulCount) ?? 0;

  const mustChange = fittingStep > prefetch || doneCount < Math.max(prefetch, slots) / 2;
  return mustChange ? fittingStep : prefetch;
}
