/** Limits how many functions run at once. Further functions wait, and start in order of arrival. */
export class Limiter {
  /** Number of free places. It is negative while functions wait. */
  #free: number;

  readonly #waiting: (() => void)[] = [];

  constructor(limit: number) {
    this.#free = limit;
  }

  async run<T>(work: () => Promise<T>): Promise<T> {
    this.#free--;
    if (this.#free < 0) {
      await new Promise<void>((resolve) => this.#waiting.push(resolve));
    }

    try {
      return await work();
    } finally {
      this.#free++;
      const startNext = this.#waiting.shift();
      startNext?.();
    }
  }
}
