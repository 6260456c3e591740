// How many attempts a worker holds in reserve, unless its options say so.

/**
 * Time window for measuring throughput. By default, the worker prefetches as many jobs as it
 * finished in the last window. That number is rounded down to a value in `PREFETCH_STEPS`, because
 * each change to the prefetch count costs the cluster a Raft commit.
 */
export const PREFETCH_WINDOW_MS = 250;

const PREFETCH_STEPS = [256, 64, 16];

/**
 * Returns the prefetch count after a window in which `doneCount` handlers have ended. The count
 * rises at once, but falls only when less than half of it is used.
 */
export function nextPrefetch(prefetch: number, doneCount: number, slots: number): number {
  // With fewer ends than slots, the jobs are slow or slots are idle, and a reserve gains nothing. A
  // change would make the cluster check all attempts of the worker.
  const usefulCount = doneCount >= slots ? doneCount : 0;
  const fittingStep = PREFETCH_STEPS.find((step) => step <= usefulCount) ?? 0;

  const mustChange = fittingStep > prefetch || doneCount < Math.max(prefetch, slots) / 2;
  return mustChange ? fittingStep : prefetch;
}
