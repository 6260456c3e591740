// Makes the package `bullmq` export this layer's classes, for the application and its libraries.
// BullMQ's errors, constants and types stay as they are.
//
// Node.js has no public hook that covers both `require` and `import` in all supported versions. But
// BullMQ is a CommonJS package, and both run such a package with `Module.prototype._compile`. A hook
// around `load` would come too late, because Node.js 20 saves the exports for `import` inside it.

import Module from "node:module";

/** The entry point of BullMQ, of which an application can have several copies. */
const ENTRY_POINT = /[\\/]node_modules[\\/]bullmq[\\/]dist[\\/]cjs[\\/]index\.js$/;

/** BullMQ's further classes that add jobs. They would put them where no worker looks. */
const REFUSED_CLASSES = ["FlowProducer", "JobScheduler", "QueueEventsProducer", "Repeat"];

interface CommonJsModule {
  exports: Record<string, unknown>;
  _compile(source: string, file: string, ...others: unknown[]): unknown;
}

/** Throws if some code already has BullMQ's own classes, because its jobs would go to Redis. */
function checkNotLoaded(): void {
  for (const [file, module] of Object.entries(require.cache)) {
    if (module?.loaded && ENTRY_POINT.test(file)) {
      throw new Error(
        "sched: BullMQ was loaded before sched-client/bullmq/register; import that first, " +
          "or start Node.js with --require sched-client/bullmq/register",
      );
    }
  }
}

/** Returns BullMQ's exports with this layer's classes. */
function replaceClasses(original: Record<string, unknown>): Record<string, unknown> {
  // The layer is loaded late, because `NODE_OPTIONS` also reaches programs that never use BullMQ.
  const { Job, Queue, QueueEvents, Worker } = require("./index.js") as typeof import("./index.js");
  const { refusedClass } = require("./unsupported.js") as typeof import("./unsupported.js");

  const replaced: Record<string, unknown> = { ...original, Job, Queue, QueueEvents, Worker };
  for (const name of REFUSED_CLASSES) {
    replaced[name] = refusedClass(name);
  }

  // Without this mark, compiled imports would take the object for a default export.
  return Object.defineProperty(replaced, "__esModule", { value: true });
}

checkNotLoaded();

const prototype = Module.prototype as unknown as CommonJsModule;
const originalCompile = prototype._compile;

prototype._compile = function (this: CommonJsModule, source, file, ...others) {
  const result = originalCompile.call(this, source, file, ...others);
  if (ENTRY_POINT.test(file)) {
    this.exports = replaceClasses(this.exports);
  }
  return result;
};
