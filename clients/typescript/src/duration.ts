/**
 * Milliseconds, or a string such as `"500ms"`, `"30s"` or `"1h30m"`. The units are `ms`, `s`, `m`,
 * `h`, `d` and `w`.
 */
export type Duration = number | string;

const UNIT_MS = { ms: 1, s: 1000, m: 60_000, h: 3_600_000, d: 86_400_000, w: 604_800_000 };

/** A count with its unit, such as `30m` in `1h30m`. */
const PART = /(\d+(?:\.\d+)?)(ms|[smhdw])/g;

/** Converts a duration to milliseconds. `name` identifies the option in the error message. */
export function toMilliseconds(name: string, duration: Duration): number {
  const ms = typeof duration === "number" ? duration : parseDuration(duration);
  if (ms >= 0 && ms <= Number.MAX_SAFE_INTEGER) {
    return Math.ceil(ms);
  }

  throw new RangeError(
    `${name}: ${duration} is not a duration; ` +
      'expected milliseconds, or a text such as "30s" or "1h30m"',
  );
}

/** Returns the milliseconds of a text such as `"1h30m"`, and `NaN` for any other value. */
function parseDuration(text: unknown): number {
  if (typeof text !== "string" || text === "" || text.replace(PART, "") !== "") {
    return NaN;
  }

  let ms = 0;
  for (const [, count, unit] of text.matchAll(PART)) {
    ms += Number(count) * UNIT_MS[unit as keyof typeof UNIT_MS];
  }
  return ms;
}

/**
 * Replaces a negative delay with 0, which means now. An expression such as `due - Date.now()` can
 * produce a negative delay.
 */
export function notNegative(delay: Duration): Duration {
  return typeof delay === "number" ? Math.max(delay, 0) : delay;
}

/** Formats a duration as a string for a request. Validation is left to the node. */
export function toText(duration: Duration | undefined): string | undefined {
  return typeof duration === "number" ? `${Math.ceil(duration)}ms` : duration;
}

/** Returns the time in milliseconds, from a monotonic clock that all threads share. */
export function now(): number {
  const [seconds, nanoseconds] = process.hrtime();
  return seconds * 1000 + Math.floor(nanoseconds / 1e6);
}
