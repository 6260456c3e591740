// Encodes arguments and results as JSON. The sender validates a value against the schema, but sends
// the original value. The receiver applies the schema and uses its output. This way, a schema's
// transform is never applied twice to the same value. Values that JSON would silently change are
// rejected.

import { inspect, types } from "node:util";
import { GiveUp, InvalidValue, StepFailed } from "./errors.js";

/**
 * Maximum nesting of a value. The node parses 128 levels, and the request around the value uses
 * some of them.
 */
export const DEPTH_MAX = 100;

/**
 * Maximum size of an argument or result. The node checks it too, but a much larger value would not
 * even fit into a request.
 */
export const VALUE_BYTES_MAX = 1024 * 1024;

/** The only key of the placeholder for a value that is not stored. Its value is the reason. */
export const UNSTORED_KEY = "$unstored";

/**
 * Maximum length of reasons and progress messages. It keeps them below the node's limit of 4 KiB.
 */
const TEXT_CHARACTERS_MAX = 1000;

/**
 * The argument of a call does not match the schema in this version of the application. Another
 * version may accept it.
 */
export class UnfitArguments extends InvalidValue {}

/**
 * A validator that follows [Standard Schema](https://standardschema.dev), for example from Zod or
 * Valibot.
 */
export interface Schema<Input = unknown, Output = Input> {
  /** The properties that the standard defines. */
  readonly "~standard": {
    /** Version of the standard. */
    readonly version: 1;

    /**
     * Checks a value.
     *
     * @param value - The value to check.
     * @returns The schema's output, or the issues of the value.
     */
    readonly validate: (value: unknown) => Validation<Output> | Promise<Validation<Output>>;

    /** The schema's types, for the compiler. */
    readonly types?: SchemaTypes<Input, Output> | undefined;
  };
}

interface SchemaTypes<Input, Output> {
  /** The type that the schema accepts. */
  readonly input: Input;

  /** The type that the schema returns. */
  readonly output: Output;
}

type Validation<Output> = Accepted<Output> | Rejected;

interface Accepted<Output> {
  /** The schema's output. */
  readonly value: Output;

  /** An accepted value has no issues. */
  readonly issues?: undefined;
}

interface Rejected {
  /** What is wrong with the value. */
  readonly issues: readonly Issue[];
}

interface Issue {
  /** What is wrong. */
  readonly message: string;

  /** The keys that lead to the wrong part of the value. */
  readonly path?: readonly (PropertyKey | PathSegment)[] | undefined;
}

interface PathSegment {
  /** Name of a property, or index of an element. */
  readonly key: PropertyKey;
}

/** The dates in a value. Maps the time of each, in milliseconds, to its path. */
type DatePaths = Map<number, string>;

/** The part of a validator that describes it as a JSON Schema. Not all validators have it. */
interface JsonSchemaSource {
  jsonSchema?: { input(options: object): unknown };
}

/**
 * Validates a value and returns it as JSON. Returns `undefined` if the value is `undefined`. `name`
 * identifies the value in error messages.
 */
export async function encode(
  name: string,
  value: unknown,
  schema: Schema | undefined,
): Promise<string | undefined> {
  const dates: DatePaths = new Map();
  if (value !== undefined) {
    checkJsonAndCollectDates(value, [name], dates);
  }

  const json: string | undefined = JSON.stringify(value);
  const bytes = Buffer.byteLength(json ?? "");
  if (bytes > VALUE_BYTES_MAX) {
    throw new InvalidValue(
      `${name}: has ${bytes} bytes; expected at most 1 MiB, so pass the address of large data`,
    );
  }

  // This throws if the schema rejects the value. The schema's output is never sent, and only serves
  // to check the dates below.
  const schemaOutput = schema ? await validate(name, value, schema) : undefined;
  if (dates.size === 0) {
    return json;
  }

  // JSON turns a Date into text. Accept that only if the receiver's schema converts it back.
  const roundTrip = await schema?.["~standard"].validate(JSON.parse(json));
  if (roundTrip && !roundTrip.issues && keepsDates(schemaOutput, roundTrip.value, dates)) {
    return json;
  }

  const paths = [...dates.values()].join(", ");
  throw new InvalidValue(
    `${paths}: a Date arrives as text; ` +
      "expected a schema that converts it back, such as z.coerce.date()",
  );
}

/** Adds the field `value` to the JSON object `head`, for a step or an answer. */
export async function encodeValue(head: string, value: unknown, schema?: Schema): Promise<string> {
  const json = await encode("value", value, schema);
  return `${head.slice(0, -1)},"value":${json ?? "null"}}`;
}

/** Whether a parsed value is the placeholder for one that is not stored. */
export function isUnstored(value: unknown): value is { [UNSTORED_KEY]: string } {
  return isPlainObject(value) && Object.keys(value).join() === UNSTORED_KEY;
}

/** Returns what stands for a step's value that is not stored. Each use of it throws `GiveUp`. */
export function unstoredValue(step: string, placeholder: { [UNSTORED_KEY]: string }): object {
  const refuse = (): never => {
    const reason = placeholder[UNSTORED_KEY];
    throw new GiveUp(`step "${step}" is done, but its value is not stored: ${reason}`);
  };

  // A promise looks for `then` in each value that it is resolved with.
  const get = (_: object, key: PropertyKey) => (key === "then" ? undefined : refuse());
  return new Proxy({}, { get, has: refuse, ownKeys: refuse, set: refuse, getPrototypeOf: refuse });
}

/** Returns the JSON Schema of a schema's input, or `null` if it has none. */
export function toJsonSchema(schema: Schema | undefined): object | null {
  try {
    const { jsonSchema } = (schema?.["~standard"] ?? {}) as JsonSchemaSource;
    return (jsonSchema?.input({ target: "draft-2020-12" }) as object | undefined) ?? null;
  } catch {
    return null;
  }
}

/** Validates a received value against the schema, and returns the schema's output. */
export async function decode(name: string, value: unknown, schema: Schema): Promise<unknown> {
  // If the schema rejects `null`, try `undefined`, because JSON has no `undefined` and other
  // languages send `null` in its place.
  if (value === null) {
    return validate(name, null, schema).catch(() => validate(name, undefined, schema));
  }
  return validate(name, value, schema);
}

/**
 * Returns a text that changes with the structure of a schema, or `undefined` if the schema does not
 * show its structure. Default values are left out, because they can differ between processes with
 * the same code, as a random id does.
 */
export function describeSchema(schema: Schema | undefined): string | undefined {
  try {
    const { jsonSchema } = (schema?.["~standard"] ?? {}) as JsonSchemaSource;
    const options = { target: "draft-07", libraryOptions: { unrepresentable: "any" } };
    const structure = jsonSchema?.input(options) ?? schema;

    return JSON.stringify(structure, (key, value) =>
      key === "default" || key === "fallback" ? undefined : value,
    );
  } catch {
    return undefined;
  }
}

/** Returns the schema's output for a value, or throws `InvalidValue` with all issues. */
async function validate(name: string, value: unknown, schema: Schema): Promise<unknown> {
  const result = await schema["~standard"].validate(value);
  if (!result.issues) {
    return result.value;
  }

  const descriptions = result.issues.map((issue) => describeIssue(name, issue));
  throw new InvalidValue(descriptions.join("; "));
}

function describeIssue(name: string, { path = [], message }: Issue): string {
  const keys = path.map((segment) => (typeof segment === "object" ? segment.key : segment));
  return `${formatPath([name, ...keys])}: ${message}`;
}

/** Returns a text such as `args.items[1].count`. */
function formatPath([name, ...keys]: PropertyKey[]): string {
  const accessors = keys.map((key) => (typeof key === "number" ? `[${key}]` : `.${String(key)}`));
  return String(name) + accessors.join("");
}

/**
 * Throws if a round trip through JSON would change the value. Dates are allowed as an exception,
 * and the time and path of each `Date` are recorded in `dates`.
 */
function checkJsonAndCollectDates(value: unknown, path: PropertyKey[], dates: DatePaths): void {
  if (value === null || typeof value === "boolean" || Number.isFinite(value)) {
    return;
  }
  if (typeof value === "string" && value.isWellFormed()) {
    return;
  }
  if (types.isDate(value) && !Number.isNaN(value.getTime())) {
    dates.set(value.getTime(), formatPath(path));
    return;
  }

  if (path.length > DEPTH_MAX) {
    const outerPath = formatPath(path.slice(0, 2));
    throw new InvalidValue(`${outerPath}: is circular, or has more than ${DEPTH_MAX} levels`);
  }

  let entries: Iterable<[number | string, unknown]>;
  if (Array.isArray(value)) {
    entries = value.entries();
  } else if (isPlainObject(value)) {
    entries = Object.entries(value);
  } else {
    throw new InvalidValue(`${formatPath(path)}: JSON cannot carry ${describeValue(value)}`);
  }

  for (const [key, item] of entries) {
    checkJsonAndCollectDates(key, path, dates);

    // An undefined property is left out, but an undefined element of an array would become `null`.
    if (item !== undefined || typeof key === "number") {
      path.push(key);
      checkJsonAndCollectDates(item, path, dates);
      path.pop();
    }
  }
}

/**
 * Whether a value is a plain object. This also recognizes objects from another `vm` context, which
 * some test runners use.
 */
export function isPlainObject(value: unknown): value is Record<string, unknown> {
  if (typeof value !== "object" || value === null) {
    return false;
  }

  // `Object.prototype` has no prototype itself, in every context.
  const prototype = Object.getPrototypeOf(value);
  return prototype === null || Object.getPrototypeOf(prototype) === null;
}

/** Names a value that JSON cannot carry, for an error message. */
function describeValue(value: unknown): string {
  if (typeof value === "string") {
    return "half of a surrogate pair";
  }
  if (typeof value === "number" || value === undefined || types.isDate(value)) {
    return String(value);
  }
  if (typeof value === "object") {
    return `an instance of ${value?.constructor?.name}`;
  }
  return `a ${typeof value}`;
}

/**
 * Whether every `Date` in `expected` is also in `received`, with the same time. The times are
 * compared only for dates that the caller supplied. Other dates may differ, for example if the
 * schema fills in the current time as a default.
 */
function keepsDates(expected: unknown, received: unknown, callerDates: DatePaths): boolean {
  if (types.isDate(expected)) {
    const time = expected.getTime();
    return types.isDate(received) && (received.getTime() === time || !callerDates.has(time));
  }
  if (!Array.isArray(expected) && !isPlainObject(expected)) {
    return true;
  }

  const receivedItems = received as Record<string, unknown> | undefined;
  return Object.entries(expected).every(([key, item]) =>
    keepsDates(item, receivedItems?.[key], callerDates),
  );
}

/**
 * Truncates a string. A surrogate pair that is cut in half is replaced, because the node cannot
 * parse a request that contains a lone surrogate.
 */
export function shorten(text: string): string {
  return text.slice(0, TEXT_CHARACTERS_MAX).toWellFormed();
}

/** The fields of a report that describe an error. The cluster groups calls by type and place. */
interface ErrorReport {
  /** A sentence for people, such as `TypeError in charge (shop.js:42): no card`. */
  reason: string;
  error_type: string;
  error_place: string | undefined;
}

/** Describes what a handler or a step has thrown at `place`, such as `charge (shop.js:42)`. */
export function describeFailure(error: unknown, place?: string): ErrorReport {
  const type = shorten(typeOfError(error));
  const origin = place ? `${type} in ${place}` : type;
  const message = error instanceof Error ? error.message : inspect(error);
  return { reason: shorten(`${origin}: ${message}`), error_type: type, error_place: place };
}

function typeOfError(error: unknown): string {
  if (!(error instanceof Error)) {
    return `thrown ${typeof error}`;
  }

  // A failed step gives the type of its own error.
  if (error instanceof StepFailed && error.errorType) {
    return error.errorType;
  }

  // A subclass inherits the name "Error" unless it sets its own.
  return String((error.name === "Error" && error.constructor.name) || error.name);
}
