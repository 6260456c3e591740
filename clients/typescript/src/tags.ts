// Stores the value of a step so that it comes back as itself. Each part that JSON lacks is *tagged*
// with its type, as in `{"$type": "date", "value": "…"}`. Instances of other classes stay as they
// are, and so keep the value from being stored.

import { types } from "node:util";
import type { Handle } from "./handle.js";
import { DEPTH_MAX, isPlainObject, UNSTORED_KEY } from "./values.js";

const TYPE_KEY = "$type";

/** What a job must offer, so that its handles can be stored and restored. */
interface HandleSource {
  readonly taskName: string;
  handle(id: string): Handle<unknown>;
}

/** The job of each handle that the library has returned. */
export const jobsOfHandles = new WeakMap<object, HandleSource>();

/** The jobs of this process by the names of their tasks, to restore their handles. */
export const jobsByTaskName = new Map<string, HandleSource>();

/** Returns a value in which the parts that JSON lacks are tagged. */
export function tag(value: unknown, depth = 0): unknown {
  // The encoder refuses such a value.
  if (depth > DEPTH_MAX) {
    return value;
  }

  const tagAll = (items: Iterable<unknown>) => Array.from(items, (item) => tag(item, depth + 1));
  if (Array.isArray(value)) {
    return tagAll(value);
  }
  if (types.isSet(value)) {
    return tagged("set", tagAll(value));
  }
  if (types.isMap(value)) {
    return tagged("map", tagAll(value));
  }
  if (!isPlainObject(value)) {
    return tagSimple(value);
  }

  const entries = Object.entries(value).map(([key, item]) => [key, tag(item, depth + 1)]);
  const looksTagged = TYPE_KEY in value || UNSTORED_KEY in value;
  return looksTagged ? tagged("object", entries) : Object.fromEntries(entries);
}

function tagSimple(value: unknown): unknown {
  if (value === undefined) {
    return tagged("undefined", null);
  }
  if (typeof value === "bigint" || (typeof value === "number" && !Number.isFinite(value))) {
    return tagged(typeof value, String(value));
  }
  if (types.isDate(value)) {
    return tagged("date", value.toJSON());
  }
  if (Buffer.isBuffer(value)) {
    return tagged("buffer", value.toString("base64"));
  }

  const job = jobsOfHandles.get(value as object);
  return job ? tagged("handle", [job.taskName, (value as Handle<unknown>).id]) : value;
}

function tagged(type: string, value: unknown): object {
  return { [TYPE_KEY]: type, value };
}

/** Undoes `tag`. */
export function untag(json: unknown): unknown {
  if (Array.isArray(json)) {
    return json.map(untag);
  }
  if (!isPlainObject(json)) {
    return json;
  }
  if (!(TYPE_KEY in json)) {
    return Object.fromEntries(Object.entries(json).map(([key, item]) => [key, untag(item)]));
  }

  const value: any = untag(json.value);
  switch (json[TYPE_KEY]) {
    case "undefined":
      return undefined;
    case "bigint":
      return BigInt(value);
    case "number":
      return Number(value);
    case "date":
      return new Date(value ?? NaN);
    case "buffer":
      return Buffer.from(value, "base64");
    case "set":
      return new Set(value);
    case "map":
      return new Map(value);
    case "object":
      return Object.fromEntries(value);
    case "handle":
      return restoreHandle(value);
    default:
      throw new Error(`its value has the unknown type ${String(json[TYPE_KEY])}`);
  }
}

function restoreHandle([taskName, id]: [string, string]): Handle<unknown> {
  const job = jobsByTaskName.get(taskName);
  if (!job) {
    throw new Error(`its value is a handle of the job ${taskName}, which is not defined`);
  }
  return job.handle(id);
}
