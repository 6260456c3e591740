import { setFlagsFromString } from "node:v8";
import { runInNewContext } from "node:vm";
import { now } from "../duration.js";

/**
 * Minimum interval between forced garbage collections. A collection blocks the event loop, so
 * handlers that are stopped together share one collection.
 */
const COLLECTION_INTERVAL_MS = 1000;

let collect: (() => void) | undefined;
let collectedAt = -Infinity;

/**
 * Whether an object has been garbage collected. If a pending promise was collected, it can never
 * settle, because any timer or socket that could settle it would have kept it alive.
 */
export function isGarbage(reference: WeakRef<object>): boolean {
  if (!collect) {
    setFlagsFromString("--expose-gc");
    collect = runInNewContext("globalThis.gc") as typeof collect;
  }

  if (now() - collectedAt >= COLLECTION_INTERVAL_MS) {
    collect?.();
    collectedAt = now();
  }

  return reference.deref() === undefined;
}
