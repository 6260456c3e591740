// Signals that stop the workers of a process.

/** Time in which a program can clean up after its workers, and end by itself. */
const EXIT_DELAY_MS = 5000;

const listeners = new Set<unknown>();

/**
 * Calls `stop` at SIGTERM, SIGHUP and SIGINT. Returns the function to call when the worker has stopped.
 *
 * A listener keeps a signal from ending the process. Unless the program has one of its own, the last worker therefore ends the process,
 * which an HTTP server would keep alive for ever.
 */
export function stopOnSignals(stop: () => void): () => void {
  let mustExit = false;
  const listener = (signal: NodeJS.Signals) => {
    // A program may use SIGHUP to reload.
    const isOnlyOurs = process.listeners(signal).every((other) => listeners.has(other));
    mustExit ||= isOnlyOurs;
    if (isOnlyOurs || signal !== "SIGHUP") stop();
  };
  listeners.add(listener);
  // A second Ctrl-C has its usual effect. SIGTERM can come twice for one stop: from systemd, and passed on by a launcher.
  process.prependListener("SIGTERM", listener).prependListener("SIGHUP", listener).prependOnceListener("SIGINT", listener);
  return () => {
    process.off("SIGTERM", listener).off("SIGHUP", listener).off("SIGINT", listener);
    listeners.delete(listener);
    if (mustExit && listeners.size === 0) setTimeout(() => process.exit(), EXIT_DELAY_MS).unref();
  };
}
