// A transactional outbox for PostgreSQL. A call becomes a row in the application's own transaction,
// and a relay in each worker moves the committed rows to the cluster. Each row has a request id, so
// it becomes one run however often it is sent within 24 hours.
//
// The relay keeps no cursor, because a lower id can commit later. It uses neither LISTEN nor locks
// that outlast a transaction, so that connection poolers work.
//
// The cluster's reply decides what becomes of a row:
//
// - Accepted: the row is deleted.
// - Refused for good: the row gets the reason in `error`, and the relay skips it.
// - Any other failure, such as an outage: the row stays, and is sent again.
//
// Once a minute, the job `APP.outbox` fails if rows are refused or overdue. It also clears `error`,
// so that the relay tries the refused rows again.

import { randomBytes } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import { notNegative, now, toMilliseconds } from "./duration.js";
import { Refused, SchedError } from "./errors.js";
import { type AnyJob, type Call, encodeCall, type EnqueueOptions, type JobOwner } from "./job.js";
import { encodeValue } from "./values.js";

/** The relay polls an empty table after a tenth of the time since the last row, in these bounds. */
const POLL_INTERVAL_MS_MIN = 40;
const POLL_INTERVAL_MS_MAX = 500;

/**
 * Follows the request id in a row that holds an answer. In a call's row, it can only be part of the
 * arguments.
 */
const ANSWER_MARK = '","answer":{';

const INSERT =
  "INSERT INTO sched_outbox (app, document, created_at) SELECT $1, unnest($2::text[]), $3";

/** Pause of the relay after an error. */
const ERROR_PAUSE_MS = 1000;

/**
 * A row is overdue after this time. PostgreSQL also waits this long for a relay that holds locks
 * and has gone silent.
 */
export const AGE_MS_MAX = 60_000;

/**
 * The statuses with which the cluster refuses a call for good. Others concern the token, the quota
 * or the cluster, and so all rows.
 */
const FINAL_STATUSES = [400, 404, 409, 413, 422];

/** The end of a query for an application's rows that wait to be sent, the oldest first. */
const WAITING = "FROM sched_outbox WHERE app = $1 AND error IS NULL ORDER BY id";

/** Locks the oldest 250 rows, and returns those that begin within the first MiB. */
const BATCH =
  "WITH locked AS (SELECT id, document, octet_length(document) AS size " +
  `${WAITING} LIMIT 250 FOR UPDATE SKIP LOCKED)\n` +
  "  SELECT id, document " +
  "FROM (SELECT *, sum(size) OVER (ORDER BY id) - size AS start FROM locked) AS sized " +
  "WHERE start < 1048576 ORDER BY id";

/** A client of node-postgres, or a wrapper around the transaction of another library. */
export interface Queryable {
  /**
   * Runs a statement.
   *
   * @param text - SQL with the placeholders `$1`, `$2` and so on.
   * @param values - The values of the placeholders.
   * @returns The result of the statement. `outbox.add` ignores it.
   */
  query(text: string, values?: unknown[]): Promise<any>;
}

type Listeners = Record<"on" | "off", (event: "error", listener: () => void) => unknown>;

/** A pool of node-postgres. */
export interface Pool extends Queryable, Listeners {
  /**
   * Takes a client from the pool.
   *
   * @returns The client, which must be released.
   */
  connect(): Promise<PoolClient>;
}

/** A client that was taken from a pool. */
interface PoolClient extends Queryable, Listeners {
  /**
   * Gives the client back to its pool.
   *
   * @param destroy - Whether the pool closes the connection instead of using it again.
   */
  release(destroy?: boolean): void;
}

/** A lost connection also fails the next query. Without a listener, it would end the process. */
const ignoreError = () => {};

/**
 * Enqueues calls in a transaction of PostgreSQL. A call runs if its transaction commits, even if
 * this process dies or the cluster is away. Use `app.outbox` to create the outbox.
 *
 * @example
 * ```ts
 * const pool = new Pool();
 * const outbox = app.outbox(pool);
 * const invoice = app.job("invoice", (order: number) => `sent invoice ${order}`);
 * await pool.query(outbox.schema); // belongs into a migration
 *
 * const client = await pool.connect();
 * await client.query("BEGIN");
 * await outbox.add(client, invoice.prepare(42, { key: "order-42" }));
 * await client.query("COMMIT");
 * client.release();
 *
 * // Workers relay the rows by themselves. A test flushes them.
 * console.log(await outbox.flush()); // 1
 * await pool.end();
 * ```
 */
export class Outbox {
  /** The SQL that creates the table, for your migration. `created_at` counts seconds since 1970. */
  readonly schema =
    "CREATE TABLE IF NOT EXISTS sched_outbox (\n" +
    "  id bigserial PRIMARY KEY, app text NOT NULL, document text NOT NULL, " +
    "created_at bigint NOT NULL, error text)";

  readonly #app: JobOwner;
  readonly #pool: Pool;

  /** @internal */
  constructor(app: JobOwner, pool: Pool) {
    this.#app = app;
    this.#pool = pool;
  }

  /**
   * Adds calls to a transaction. It needs no cluster. A call has no handle yet, so give it a `key`
   * to find it later. Its `delay` and `expires` count from now.
   *
   * @param client - The client on which the transaction is open.
   * @param calls - Calls from `job.prepare`.
   * @throws `InvalidValue` if an argument is too large, does not match its schema, or would be
   *   changed by JSON.
   * @throws `TypeError` if a call has both `delay` and `at`.
   * @throws `RangeError` if `delay` or `expires` is not a duration.
   * @throws The client's error if the insert fails.
   */
  async add(client: Queryable, ...calls: Call[]): Promise<void> {
    const encodedArgs = await Promise.all(calls.map(({ job, args }) => job.encodeArgs(args)));

    await this.#app.hooks.send(calls, (headers) => {
      const documents = calls.map(({ job, options }, index) => {
        const fields = { request_id: newRequestId(), headers };
        return encodeCall(job, encodedArgs[index], withAbsoluteTimes(options), fields);
      });

      return this.#insert(client, documents);
    });
  }

  /**
   * Adds an answer to a transaction, as `job.answer` would send it. It needs no cluster.
   *
   * @param client - The client on which the transaction is open.
   * @param job - The job whose call waits.
   * @param name - Name of the answer.
   * @param value - The answer, with up to 1 MiB as JSON.
   * @param options - Which call gets the answer.
   * @throws `InvalidValue` if JSON cannot carry the value.
   * @throws The client's error if the insert fails.
   */
  async answer(
    client: Queryable,
    job: AnyJob,
    name: string,
    value: unknown,
    options: {
      /** The option `key` with which the call is enqueued. */
      key: string;
    },
  ): Promise<void> {
    const answer = JSON.parse(await encodeValue(JSON.stringify({ name, key: options.key }), value));
    const row = { request_id: newRequestId(), answer, job: job.taskName };
    await this.#insert(client, [JSON.stringify(row)]);
  }

  #insert(client: Queryable, documents: string[]): Promise<unknown> {
    const createdAt = Math.floor(Date.now() / 1000);
    return client.query(INSERT, [this.#app.name, documents, createdAt]);
  }

  /**
   * Sends a batch of the oldest committed rows to the cluster: up to 250 rows, and about 1 MiB. A
   * row that the cluster refuses for good stays, with the reason in its column `error`.
   *
   * @returns The number of rows in the batch, including refused ones.
   * @throws `Refused` or `Unreachable` if the rows have to wait, for example because of the token,
   *   the quota or an outage.
   * @throws The pool's error if a query fails.
   */
  async flush(): Promise<number> {
    const client = await this.#pool.connect();
    client.on("error", ignoreError);

    // After an error the transaction may still be open. Closing the connection rolls it back.
    let mustDestroyClient = true;
    try {
      await client.query(`BEGIN; SET LOCAL idle_in_transaction_session_timeout = ${AGE_MS_MAX}`);
      const { rows } = await client.query(BATCH, [this.#app.name]);
      if (rows.length > 0) {
        await this.#send(client, rows);
      }

      await client.query("COMMIT");
      mustDestroyClient = false;
      return rows.length;
    } finally {
      client.off("error", ignoreError);
      client.release(mustDestroyClient);
    }
  }

  /** Sends rows to the cluster. Deletes the accepted rows, and marks those refused for good. */
  async #send(client: Queryable, rows: { id: string; document: string }[]): Promise<unknown> {
    const ids = rows.map(({ id }) => id);
    const documents = rows.map(({ document }) => document);

    try {
      await this.#deliver(documents);
    } catch (error) {
      const isFinal = error instanceof Refused && FINAL_STATUSES.includes(error.httpError.status);
      if (!isFinal) {
        throw error;
      }

      if (rows.length === 1) {
        const markRefused = "UPDATE sched_outbox SET error = $2 WHERE id = ANY($1)";
        return client.query(markRefused, [ids, error.message]);
      }

      // One wrong call refuses the whole batch, so search for it by halving.
      const middle = Math.floor(rows.length / 2);
      await this.#send(client, rows.slice(0, middle));
      return this.#send(client, rows.slice(middle));
    }

    return client.query("DELETE FROM sched_outbox WHERE id = ANY($1)", [ids]);
  }

  /** Sends the calls among the documents, and then the answers in their order. */
  async #deliver(documents: string[]): Promise<void> {
    const isAnswer = (document: string) =>
      document.includes(ANSWER_MARK) && "answer" in JSON.parse(document);

    const calls = documents.filter((document) => !isAnswer(document));
    if (calls.length > 0) {
      await this.#app.backend.send(calls);
    }

    for (const document of documents.filter(isAnswer)) {
      const { job, answer, request_id } = JSON.parse(document);
      await this.#app.backend.answer(job, JSON.stringify({ ...answer, request_id }));
    }
  }

  /**
   * Keeps sending rows. Each worker does this by itself, so it is needed only if workers scale to
   * zero. After an error, it logs a warning and keeps trying.
   *
   * @param signal - Ends the relay. Without it, the promise never settles.
   */
  async relay(signal?: AbortSignal): Promise<void> {
    const appName = this.#app.name;
    this.#pool.on("error", ignoreError);

    // The earliest time of the next warning. It is 0 while the relay works.
    let warnAt = 0;
    let sentAt = now();
    while (!signal?.aborted) {
      try {
        const { rows } = await this.#pool.query(`SELECT id ${WAITING} LIMIT 1`, [appName]);
        const sentCount = rows.length > 0 ? await this.flush() : 0;
        if (sentCount > 0) {
          sentAt = now();
        } else {
          const pauseMs = Math.max((now() - sentAt) / 10, POLL_INTERVAL_MS_MIN);
          await sleep(Math.min(pauseMs, POLL_INTERVAL_MS_MAX));
        }

        if (warnAt > 0) {
          console.error("sched: the outbox of %s is relayed again", appName);
        }
        warnAt = 0;
      } catch (error) {
        if (now() >= warnAt) {
          warnAt = now() + AGE_MS_MAX;
          const warning = "sched: the outbox of %s is not relayed, still trying: %s";
          console.error(warning, appName, String(error));
        }
        await sleep(ERROR_PAUSE_MS);
      }
    }

    this.#pool.off("error", ignoreError);
  }

  /**
   * @internal Throws if rows are refused or overdue, so that the usual alerts cover them. Gives the
   * refused rows another try.
   */
  async check(): Promise<void> {
    const findStuck = `SELECT count(*), min(id) AS first, min(error) AS error FROM sched_outbox
      WHERE app = $1 AND (error IS NOT NULL OR created_at < $2)`;
    const overdueBefore = Math.floor((Date.now() - AGE_MS_MAX) / 1000);
    const { rows } = await this.#pool.query(findStuck, [this.#app.name, overdueBefore]);
    const { count, first, error } = rows[0];
    if (first === null) {
      return;
    }

    const clearErrors = "UPDATE sched_outbox SET error = NULL WHERE app = $1 AND error IS NOT NULL";
    await this.#pool.query(clearErrors, [this.#app.name]);

    const reason = error ?? "the log of a worker says why";
    throw new SchedError(`calls stuck in sched_outbox: ${count}, from row ${first} on: ${reason}`);
  }
}

function newRequestId(): string {
  return `outbox:${randomBytes(16).toString("hex")}`;
}

/** Returns options whose times count from now, however late the relay is. */
function withAbsoluteTimes({ delay, ...options }: EnqueueOptions): EnqueueOptions {
  if (delay !== undefined && options.at) {
    throw new TypeError("expected either delay or at");
  }

  if (delay) {
    const delayMs = toMilliseconds("delay", notNegative(delay));
    options.at = new Date(Date.now() + delayMs);

    // The default of `maxWait` depends on `delay`, which the node will not see.
    if (options.ifExists === "replace") {
      options.maxWait ??= 10 * delayMs;
    }
  }

  if (options.expires !== undefined && typeof options.expires !== "object") {
    const expiresMs = toMilliseconds("expires", notNegative(options.expires));
    options.expires = new Date(Date.now() + expiresMs);
  }

  return options;
}
