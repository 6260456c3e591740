/** Throws on unknown options, because JavaScript would silently ignore a misspelled option. */
export function checkOptions<Options extends object>(
  subject: string,
  options: Options,
  knownNames: readonly (keyof Options)[],
): void {
  if (typeof options !== "object" || !options) {
    throw new TypeError(`${subject}: expected an object with options, not ${options}`);
  }

  for (const name of Object.keys(options)) {
    if (!knownNames.includes(name as keyof Options)) {
      throw new TypeError(
        `${subject}: unknown option "${name}"; expected one of ${knownNames.join(", ")}`,
      );
    }
  }
}

/** Returns `value` if it is an integer from `min` to `max`, and throws otherwise. */
export function checkInteger(name: string, value: number, min: number, max: number): number {
  if (Number.isInteger(value) && value >= min && value <= max) {
    return value;
  }

  const description = typeof value === "string" ? `the text "${value}"` : value;
  throw new RangeError(`${name}: ${description}; expected an integer from ${min} to ${max}`);
}
