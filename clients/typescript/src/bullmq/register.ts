// Makes the package `bullmq` export this layer's classes, for the application and its libraries.
// BullMQ's errors, constants and types stay as they are.
//
// The public hooks of Node.js change a module's source, and not its exports. But BullMQ is a
// CommonJS package, and both `require` and `import` run those with `Module.prototype._compile`.

import { readFileSync } from "node:fs";
import Module from "node:module";
import { join } from "node:path";

/** The file from which BullMQ's entry point takes its classes, below the package's folder. */
const CLASSES_FILE = join("/dist/cjs/classes/index.js");

/** BullMQ's further classes that add jobs. They would put them where no worker looks. */
const REFUSED_CLASSES = ["FlowProducer", "JobScheduler", "QueueEventsProducer", "Repeat"];

interface CommonJsModule {
  exports: Record<string, unknown>;
  _compile(source: string, file: string, ...others: unknown[]): unknown;
}

/** The part of Jest's object in each module that this file needs. */
declare const jest:
  | {
      doMock(name: string, create: () => object): void;
      requireActual(name: string): Record<string, unknown>;
    }
  | undefined;

/** Whether a file has BullMQ's classes. An application can have several copies, under any names. */
function isClassesFile(file: string): boolean {
  if (!file.endsWith(CLASSES_FILE)) {
    return false;
  }

  try {
    const manifest = join(file.slice(0, -CLASSES_FILE.length), "package.json");
    return JSON.parse(readFileSync(manifest, "utf8")).name === "bullmq";
  } catch {
    return false;
  }
}

/** Throws if some code already has BullMQ's own classes, because its jobs would go to Redis. */
function checkNotLoaded(): void {
  for (const [file, module] of Object.entries(require.cache)) {
    if (module?.loaded && isClassesFile(file)) {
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

function hookIntoNode(): void {
  const prototype = Module.prototype as unknown as CommonJsModule;
  const originalCompile = prototype._compile;

  prototype._compile = function (this: CommonJsModule, source, file, ...others) {
    const result = originalCompile.call(this, source, file, ...others);
    if (isClassesFile(file)) {
      this.exports = replaceClasses(this.exports);
    }
    return result;
  };
}

checkNotLoaded();

// Jest loads the modules of a test itself.
if (typeof jest === "undefined") {
  hookIntoNode();
} else {
  jest.doMock("bullmq", () => replaceClasses(jest.requireActual("bullmq")));
}
