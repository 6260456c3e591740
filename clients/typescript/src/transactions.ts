// Finds the database transactions that would undo the work of a step.
//
// A step is stored at once. If its work belongs to a transaction that rolls back later, the next
// attempt skips the step, and the work is lost. So a step must neither begin inside a transaction,
// nor leave one open.
//
// This module watches the statements of node-postgres, which Knex, Drizzle, Kysely, Sequelize and
// TypeORM use too, if the application has loaded it.

import { currentAttempt } from "./attempt.js";

const BEGIN = /^\s*(BEGIN|START\s+TRANSACTION)\b/i;
const END = /(^|;)\s*(COMMIT|END|ABORT|ROLLBACK)\b(?!\s+(\w+\s+)?TO\b)[^;]*;?\s*$/i;
const CLIENT_FILE = /[\\/]node_modules[\\/]pg[\\/]lib[\\/]client\.js$/;

/** For each attempt, its clients with an open transaction, and the step that has begun that. */
const openTransactions = new WeakMap<object, Map<object, object | undefined>>();

/** The attempt whose transaction is open on a client. */
const owners = new WeakMap<object, object>();

/** Shortest time between two searches, because an application may load node-postgres late. */
const SEARCH_INTERVAL_MS = 1000;

let nextSearchAt = 0;

/**
 * Notes the transactions of attempts from now on. `currentStep` identifies the step whose function
 * is running.
 */
export function watchTransactions(currentStep: () => object | undefined): void {
  if (performance.now() < nextSearchAt) {
    return;
  }
  nextSearchAt = performance.now() + SEARCH_INTERVAL_MS;

  const { cache } = require;
  for (const file of Object.keys(cache).filter((file) => CLIENT_FILE.test(file))) {
    nextSearchAt = Infinity;

    const { prototype } = cache[file]!.exports;
    const originalQuery = prototype.query;

    prototype.query = function (this: object, query: any, ...rest: unknown[]) {
      noteStatement(this, String(query?.text ?? query), currentStep);
      return originalQuery.call(this, query, ...rest);
    };
  }
}

function noteStatement(client: object, text: string, currentStep: () => object | undefined): void {
  const owner = owners.get(client);
  if (owner && END.test(text.slice(-200))) {
    openTransactions.get(owner)?.delete(client);
    owners.delete(client);
    return;
  }

  const attempt = currentAttempt.getStore();
  if (attempt && BEGIN.test(text) && !END.test(text.slice(-200))) {
    const clients = openTransactions.get(attempt) ?? new Map();
    openTransactions.set(attempt, clients.set(client, currentStep()));
    owners.set(client, attempt);
  }
}

/**
 * Whether the job's own code has a transaction open, or the step `step` has. Concurrent steps do
 * not see each other's transactions.
 */
export function findOpenTransaction(attempt: object, step: object | undefined): boolean {
  const beginners = [...(openTransactions.get(attempt)?.values() ?? [])];
  return beginners.some((beginner) => beginner === undefined || beginner === step);
}
