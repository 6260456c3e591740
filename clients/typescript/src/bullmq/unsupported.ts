// Says by name what the layer does not support. A method or option that would change what happens
// to a job throws. A listener or an option that only observes gets a warning.

import { EventEmitter } from "node:events";
import { SchedError } from "../errors.js";

/** The warnings that this process has printed. An application repeats them for each queue. */
const printedWarnings = new Set<string>();

/** @internal Returns the error for a part of BullMQ, such as `Queue.getMetrics`. */
export function unsupported(feature: string): SchedError {
  return new SchedError(`sched does not support BullMQ's ${feature}`);
}

/** @internal Says once that a part of BullMQ has no effect. */
export function warnNotHonoured(feature: string): void {
  if (!printedWarnings.has(feature)) {
    printedWarnings.add(feature);
    console.error("sched: not honoured: BullMQ's %s", feature);
  }
}

/** @internal Gives a class or its prototype methods that throw. */
export function refuseMethods(target: object, className: string, names: readonly string[]): void {
  for (const name of names) {
    const refuse = () => {
      throw unsupported(`${className}.${name}`);
    };
    Object.defineProperty(target, name, { value: refuse, writable: true, configurable: true });
  }
}

/** @internal Returns a class whose constructor throws. */
export function refusedClass(name: string): new (...args: unknown[]) => object {
  return class {
    constructor() {
      throw unsupported(name);
    }
  };
}

/** Flows are not supported, so the constructor throws. Steps that gather subtasks replace them. */
export const FlowProducer = refusedClass("FlowProducer");

/** What `Queue`, `Worker` and `QueueEvents` share. */
export class QueueBase extends EventEmitter {
  /**
   * @internal
   * @param unsentEvents - The events that BullMQ's class emits, and this one does not.
   */
  constructor(
    /** Name of the queue. */
    readonly name: string,
    className: string,
    unsentEvents: readonly string[],
  ) {
    super();

    this.on("newListener", (event: string) => {
      if (unsentEvents.includes(event)) {
        warnNotHonoured(`event "${event}" of ${className}`);
      }
    });
  }

  /**
   * Calls the listeners of an event. A listener's error becomes the event `error`, which is printed
   * if nothing listens for it.
   *
   * @param event - Name of the event.
   * @param args - Arguments of the listeners.
   * @returns Whether the event has listeners, and none of them has thrown.
   */
  override emit(event: string | symbol, ...args: unknown[]): boolean {
    try {
      return super.emit(event, ...args);
    } catch (error) {
      if (event === "error") {
        console.error(error);
      } else {
        this.emit("error", error);
      }
      return false;
    }
  }

  /** @internal BullMQ 5 returns its connection to Redis here. */
  get client(): never {
    throw unsupported("property client, because the queue is not in Redis");
  }
}

refuseMethods(QueueBase.prototype, "QueueBase", ["getBackend", "toKey", "trace"]);
