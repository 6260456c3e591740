// Stores the steps of a worker's attempts in batches, which share a request and a sync.
//
// Up to two batches are on their way, each for half of the attempts. So one half does its work
// while the cluster stores the steps of the other. An attempt waits for its step, so its steps are
// still stored one after the other. An attempt whose step a batch has not stored sends it again
// alone, and handles all errors there.

import { setImmediate as nextTurn } from "node:timers/promises";
import type { Transport } from "../cluster/transport.js";

/** Limits of a batch. The first is that of the nodes. */
const STEPS_MAX = 100;
const CHARACTERS_MAX = 256 * 1024;

/** Maximum number of batches that are on their way. */
const SENDERS_MAX = 2;

/** So many steps are never split, because a further request would cost more than it gains. */
const UNSPLIT_STEPS_MAX = 8;

/** A larger step is sent alone, so that it delays no other step. */
const STEP_CHARACTERS_MAX = 32 * 1024;

interface WaitingStep {
  json: string;
  resolve(isStored: boolean): void;
}

export class StepBatches {
  readonly #transport: Transport;
  readonly #waiting: WaitingStep[] = [];
  #senderCount = 0;

  /** Number of steps in the batches that are on their way. */
  #sentCount = 0;

  constructor(transport: Transport) {
    this.#transport = transport;
  }

  /** Whether a batch is on its way, or the next one is being collected. */
  get isBusy(): boolean {
    return this.#senderCount > 0;
  }

  /** Stores a step with its value, which is an item of `POST /v1/steps`. Never rejects. */
  async store(json: string): Promise<boolean> {
    if (json.length > STEP_CHARACTERS_MAX) {
      return false;
    }

    const isStored = new Promise<boolean>((resolve) => this.#waiting.push({ json, resolve }));
    if (this.#senderCount < SENDERS_MAX) {
      void this.#sendAll();
    }
    return isStored;
  }

  async #sendAll(): Promise<void> {
    this.#senderCount++;
    do {
      // In this turn, the attempts that have just got their replies reach their next steps.
      await nextTurn();

      // The other sender may have taken all steps.
      const batch = this.#takeBatch();
      if (batch.length > 0) {
        await this.#send(batch);
      }
    } while (this.#waiting.length > 0);
    this.#senderCount--;
  }

  #takeBatch(): WaitingStep[] {
    const half = Math.ceil((this.#waiting.length + this.#sentCount) / 2);
    const countMax = Math.min(Math.max(half, UNSPLIT_STEPS_MAX), STEPS_MAX, this.#waiting.length);

    let count = 0;
    let characters = 0;
    while (count < countMax && characters < CHARACTERS_MAX) {
      characters += this.#waiting[count++]!.json.length;
    }
    return this.#waiting.splice(0, count);
  }

  async #send(batch: WaitingStep[]): Promise<void> {
    const body = `[${batch.map(({ json }) => json).join()}]`;
    const sentCount = batch.length;

    let stored: boolean[] = [];
    this.#sentCount += sentCount;
    try {
      ({ stored } = await this.#transport.call<{ stored: boolean[] }>("POST", "/steps", body));
    } catch {
      // The cluster is in trouble, so no step waits for a further batch to fail.
      batch.push(...this.#waiting.splice(0));
    }
    this.#sentCount -= sentCount;

    for (const [index, step] of batch.entries()) {
      step.resolve(stored?.[index] === true);
    }
  }
}
