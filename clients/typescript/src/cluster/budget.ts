import { now } from "../duration.js";

/** Capacity of the token bucket that limits retries. */
const TOKENS_MAX = 32;

/**
 * Tokens added each second. The rate is enough for a single call to keep retrying at the maximum
 * backoff.
 */
const TOKENS_PER_SECOND = 4;

/**
 * Tokens added by each successful call. Each success pays for two retries, so after the cluster
 * recovers, each wave of retries is twice as large as the last.
 */
const TOKENS_PER_REPLY = 2;

/**
 * The retry budget that all calls of a client share, as a token bucket. One token allows a call to
 * try every node once more.
 */
export class RetryBudget {
  #tokens = TOKENS_MAX;
  #refilledAt = now();

  recordReply(): void {
    this.#tokens += TOKENS_PER_REPLY;
  }

  /** Takes a token from the bucket. Returns false if there is none. */
  tryWithdraw(): boolean {
    const time = now();
    const refill = (TOKENS_PER_SECOND * (time - this.#refilledAt)) / 1000;
    this.#tokens = Math.min(this.#tokens + refill, TOKENS_MAX);
    this.#refilledAt = time;

    if (this.#tokens < 1) {
      return false;
    }
    this.#tokens -= 1;
    return true;
  }
}
