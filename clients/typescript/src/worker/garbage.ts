import { setFlagsFromString } from "node:v8";
import { runInNewContext } from "node:vm";
import { now } from "../duration.js";

/** Handlers that are stopped together share one collection, because it stops the event loop. */
const COLLECTION_INTERVAL_MS = 1000;

let collect: (() => void) | undefined;
let collectedAt = -Infinity;

/**
 * Whether nothing refers to an object any more. For a pending promise, this proves that it never settles: whatever could settle it, such as
 * a timer or a socket, refers to it.
 */
export function isGarbage(reference: WeakRef<object>): boolean {
  if (!collect) setFlagsFromString("--expose-gc");
  collect ??= runInNewContext("globalThis.gc") as typeof collect;
  if (now() - collectedAt >= COLLECTION_INTERVAL_MS) {
    collect?.();
    collectedAt = now();
  }
  return reference.deref() === undefined;
}
