// Stores the steps of a worker's attempts in batches, which share a request and a sync.
//
// One batch is on its way at a time. An attempt waits for its step, so steps are still stored one
// after the other. An attempt whose step a batch has not stored sends it again alone, and handles
// all errors there.

import { setImmediate as nextTurn } from "node:timers/promises";
import type { Transport } from "../cluster/transport.js";

/** Limits of a batch. The first is that of the nodes. */
const STEPS_MAX = 100;
const CHARACTERS_MAX = 256 * 1024;

/** A larger step is sent alone, so that it delays no other step. */
const STEP_CHARACTERS_MAX = 32 * 1024;

interface WaitingStep {
  json: string;
  resolve(isStored: boolean): void;
}

export class StepBatches {
  readonly #transport: Transport;
  readonly #waiting: WaitingStep[] = [];
  #isSending = false;

  constructor(transport: Transport) {
    this.#transport = transport;
  }

  /** Whether a batch is on its way, or the next one is being collected. */
  get isBusy(): boolean {
    return this.#isSending;
  }

  /** Stores a step with its value, which is an item of `POST /v1/steps`. Never rejects. */
  async store(json: string): Promise<boolean> {
    if (json.length > STEP_CHARACTERS_MAX) {
      return false;
    }

    const isStored = new Promise<boolean>((resolve) => this.#waiting.push({ json, resolve }));
    if (!this.#isSending) {
      void this.#sendAll();
    }
    return isStored;
  }

  async #sendAll(): Promise<void> {
    this.#isSending = true;
    do {
      // In this turn, the attempts that have just got their replies reach their next steps.
      await nextTurn();
      await this.#send(this.#takeBatch());
    } while (this.#waiting.length > 0);
    this.#isSending = false;
  }

  #takeBatch(): WaitingStep[] {
    let count = 0;
    let characters = 0;
    while (count < Math.min(this.#waiting.length, STEPS_MAX) && characters < CHARACTERS_MAX) {
      characters += this.#waiting[count++]!.json.length;
    }
    return this.#waiting.splice(0, count);
  }

  async #send(batch: WaitingStep[]): Promise<void> {
    const body = `[${batch.map(({ json }) => json).join()}]`;

    let stored: boolean[] = [];
    try {
      ({ stored } = await this.#transport.call<{ stored: boolean[] }>("POST", "/steps", body));
    } catch {
      // The cluster is in trouble, so no step waits for a further batch to fail.
      batch.push(...this.#waiting.splice(0));
    }

    for (const [index, step] of batch.entries()) {
      step.resolve(stored?.[index] === true);
    }
  }
}
