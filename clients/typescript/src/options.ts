/** Throws on unknown options, because JavaScript would silently ignore a misspelled option. */
export function checkOptions<Options extends object>(
  subject: string,
  options: Options,
  known: readonly (keyof Options)[],
): void {
  if (typeof options !== "object" || !options)
    throw new TypeError(`${subject}: expected an object with options, not ${options}`);
  const unknown = Object.keys(options).find((name) => !known.includes(name as keyof Options));
  if (unknown !== undefined)
    throw new TypeError(
      `${subject}: unknown option "${unknown}"; expected one of ${known.join(", ")}`,
    );
}

export function checkInteger(name: string, value: number, min: number, max: number): number {
  if (Number.isInteger(value) && value >= min && value <= max) return value;
  throw new RangeError(
    `${name}: ${typeof value === "string" ? `the text "${value}"` : value}; expected an integer from ${min} to ${max}`,
  );
}
