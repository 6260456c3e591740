// The errors by which a processor says what happens to its job.

/** Base class of these errors, which gives each the name of its class. */
class NamedError extends Error {
  /** Name of the error's class, such as `"DelayedError"`. */
  override name = this.constructor.name;
}

/** A processor throws this to fail its job, however many attempts are left. */
export class UnrecoverableError extends NamedError {}

/** A processor throws this after `job.moveToDelayed`. The attempt does not count. */
export class DelayedError extends NamedError {}

/** A processor throws this after `job.moveToWait`. The attempt does not count. */
export class WaitingError extends NamedError {}

/** A processor throws this to put its job back into the queue. The attempt does not count. */
export class RateLimitError extends NamedError {}

/**
 * @internal Whether an error is of one of these classes, or of a subclass. It compares names,
 * because the error may come from BullMQ's own class.
 */
export function isOfClass(error: unknown, classes: readonly { name: string }[]): boolean {
  const names = classes.map(({ name }) => name);
  if (!(error instanceof Object)) {
    return false;
  }

  for (let parent = Object.getPrototypeOf(error); parent; parent = Object.getPrototypeOf(parent)) {
    if (names.includes(parent.constructor?.name)) {
      return true;
    }
  }
  return names.includes((error as Error).name);
}

/** @internal Returns the message of anything that was thrown. */
export function messageOf(error: unknown): string {
  return String((error as Error | undefined)?.message ?? error);
}
