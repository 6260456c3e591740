// Stops this process's workers when the process receives a signal.

/**
 * Time that the application gets to clean up and exit by itself after its last worker has stopped.
 */
const EXIT_DELAY_MS = 5000;

/** The signal listeners of this process's workers. */
const listeners = new Set<unknown>();

/**
 * Calls `stop` at SIGTERM, SIGHUP and SIGINT. Returns the function to call when the worker has
 * stopped.
 *
 * Node.js does not exit on a signal that has a listener, so an application's HTTP server could keep
 * the process alive forever. This module therefore ends the process after the last worker has
 * stopped, unless the application has its own listener for the signal.
 */
export function stopOnSignals(stop: () => void): () => void {
  let mustExit = false;

  const listener = (signal: NodeJS.Signals) => {
    // Ignore SIGHUP if the application also listens for it, because the application may use that
    // signal to reload.
    const isOnlyOurs = process.listeners(signal).every((other) => listeners.has(other));
    mustExit ||= isOnlyOurs;
    if (isOnlyOurs || signal !== "SIGHUP") {
      stop();
    }
  };
  listeners.add(listener);

  // Handle SIGINT only once, so that a second Ctrl-C ends the process. Keep handling SIGTERM,
  // because it can arrive twice: once from systemd, and once forwarded by a launcher.
  process
    .prependListener("SIGTERM", listener)
    .prependListener("SIGHUP", listener)
    .prependOnceListener("SIGINT", listener);

  return () => {
    process.off("SIGTERM", listener).off("SIGHUP", listener).off("SIGINT", listener);
    listeners.delete(listener);

    if (mustExit && listeners.size === 0) {
      setTimeout(() => process.exit(), EXIT_DELAY_MS).unref();
    }
  };
}
