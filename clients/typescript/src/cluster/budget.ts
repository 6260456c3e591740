import { now } from "../duration.js";

/** Size of the bucket. */
const TOKENS_MAX = 32;
/** Tokens added each second: enough for a single call to keep retrying at its longest pause. */
const TOKENS_PER_SECOND = 4;
/** Tokens added by each successful call. With more than 1, the waiting calls return to a healthy cluster in waves that double. */
const TOKENS_PER_ANSWER = 2;

/** The retry budget that all calls of a client share, as a token bucket. A token pays for one more round of all nodes. */
export class RetryBudget {
  #tokens = TOKENS_MAX;
  #refilledAt = now();

  recordAnswer(): void {
    this.#tokens += TOKENS_PER_ANSWER;
  }

  tryWithdraw(): boolean {
    const time = now();
    const tokens = Math.min(this.#tokens + (TOKENS_PER_SECOND * (time - this.#refilledAt)) / 1000, TOKENS_MAX);
    [this.#tokens, this.#refilledAt] = [tokens >= 1 ? tokens - 1 : tokens, time];
    return tokens >= 1;
  }
}
