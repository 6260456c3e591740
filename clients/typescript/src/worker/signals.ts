// Stops this process's workers when the process receives a signal.

/**
 * Time that the application gets to clean up and exit by itself after its last worker has stopped.
 */
const EXIT_DELAY_MS = 5000;

/** The signal listener of each running worker. Any other listener belongs to the application. */
const workerListeners = new Set<unknown>();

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

  const onSignal = (signal: NodeJS.Signals) => {
    const appHandlesSignal = process.listeners(signal).some((other) => !workerListeners.has(other));
    mustExit ||= !appHandlesSignal;

    // Ignore SIGHUP if the application also listens for it, because the application may use that
    // signal to reload.
    if (!appHandlesSignal || signal !== "SIGHUP") {
      stop();
    }
  };
  workerListeners.add(onSignal);

  // Handle SIGINT only once, so that a second Ctrl-C ends the process. Keep handling SIGTERM,
  // because it can arrive twice: once from systemd, and once forwarded by a launcher.
  process
    .prependListener("SIGTERM", onSignal)
    .prependListener("SIGHUP", onSignal)
    .prependOnceListener("SIGINT", onSignal);

  return () => {
    process.off("SIGTERM", onSignal).off("SIGHUP", onSignal).off("SIGINT", onSignal);
    workerListeners.delete(onSignal);

    // The signal would have ended the process if no worker had listened for it, so end it now. The
    // timer is unreferenced, which lets a process that has nothing left to do exit sooner.
    if (mustExit && workerListeners.size === 0) {
      setTimeout(() => process.exit(), EXIT_DELAY_MS).unref();
    }
  };
}
