// Chooses a node for each call, and retries failed calls. A call that changes state uses the same
// idempotency key in all tries, so the cluster carries it out only once.
//
// A *call* here is one use of the HTTP API, not a call of a job. A *try* sends it to one node, and
// a *round* is as many tries as there are nodes.
//
// Two mechanisms limit the damage of an outage. Retries share a budget, so the load on the cluster
// does not grow with the number of waiting calls. And a circuit breaker opens when a call reaches
// its deadline. Further calls then fail at once, until a probe request reaches the cluster.

import { randomUUID } from "node:crypto";
import { text } from "node:stream/consumers";
import { setTimeout as sleep } from "node:timers/promises";
import type { HttpError } from "../api.js";
import { now } from "../duration.js";
import { CredentialsError, Refused, Unreachable, Untrusted } from "../errors.js";
import { RetryBudget } from "./budget.js";
import { Connection, type Reply, type Request } from "./connection.js";
import { findEndpoints, findToken } from "./credentials.js";
import { Limiter } from "./limiter.js";

/**
 * Timeout for the first try at each node. Later tries get longer timeouts, in case the network is
 * slow.
 */
const TRY_TIMEOUT_MS = 2000;

/**
 * Timeout for the first try of a large request. It is long, because an early retry would only add
 * to the load of a slow cluster.
 */
const LARGE_TRY_TIMEOUT_MS = 8000;

/** Size from which a request counts as large. */
const LARGE_BYTES_MIN = 16 * 1024;

/**
 * Lifetime of an idempotency key. It is long enough even if the client's clock is wrong by some
 * minutes.
 */
const KEY_LIFETIME_MS = 600_000;

/**
 * After this client has failed to reach the leader, it sends its calls through the other nodes for
 * this long.
 */
const AVOID_MS = 30_000;

/** Maximum number of calls in progress, because each needs a socket. */
const CALLS_MAX = 128;

/**
 * Size from which a call counts as *bulk*. The leader replicates such calls one after the other, so
 * they have their own limiter, and take no sockets from small calls while they wait.
 */
const BULK_BYTES_MIN = 128 * 1024;

/** Maximum number of bulk calls in progress. */
const BULK_CALLS_MAX = 8;

/**
 * After a failed probe, the circuit breaker blocks calls for at most this long. Some hosting
 * platforms freeze the process between requests, so no further probe can run. Without this timeout,
 * calls would stay blocked on those platforms.
 */
const BREAKER_MS = 10_000;

/**
 * The client stops probing an unreachable cluster if the application has made no call for this
 * long.
 */
const PROBING_MS = 300_000;

/**
 * The request that tests whether the cluster is available again. It is cheap, and succeeds only if
 * there is a quorum.
 */
const PROBE: Request = { method: "GET", path: "/tasks?limit=1" };

/** A stream that is silent for this long is broken, because a node writes to it every 15 s. */
const STREAM_SILENCE_MS_MAX = 25_000;

/** Longest pause between two probes. */
const PROBE_PAUSE_MS_MAX = 1000;

/** The pause before a retry doubles with each failure, from the base to the maximum. */
const BACKOFF_BASE_MS = 10;

const BACKOFF_MS_MAX = 400;

export interface TransportOptions {
  endpoints?: string | readonly string[];
  token?: string;
  namespace?: string;
  deadlineMs: number;
}

/** Whether the same request may succeed at another node, or later. */
export function isTemporary({ status }: HttpError): boolean {
  return status === 408 || status === 429 || (status >= 500 && status !== 501);
}

/** Returns a handler of errors that ignores a refusal with this status. */
export function ignoring(status: number) {
  return (error: unknown): undefined => {
    const isIgnored = error instanceof Refused && error.httpError.status === status;
    if (!isIgnored) {
      throw error;
    }
  };
}

/** Returns a random time between half of `ms` and `ms`. */
export function withJitter(ms: number): number {
  return ms * (0.5 + Math.random() / 2);
}

/** Returns the delay before the next retry, given the number of consecutive failures. */
function backOffMs(failures: number): number {
  return withJitter(Math.min(BACKOFF_BASE_MS * 2 ** failures, BACKOFF_MS_MAX));
}

/** Returns a unique idempotency key, which includes the time of its expiry. */
function newIdempotencyKey(): string {
  const expiresAt = Date.now() + KEY_LIFETIME_MS;
  const randomPart = randomUUID().replaceAll("-", "");
  return `once-${expiresAt}-${randomPart}`;
}

/** Returns the parsed JSON of a reply, or else its text. Throws if an error has no JSON. */
function parseBody(reply: Reply): unknown {
  if (reply.headers["content-type"]?.includes("json")) {
    return JSON.parse(reply.text);
  }
  if (reply.status >= 300) {
    throw new Error(`unexpected answer with status ${reply.status}`);
  }
  return reply.text;
}

/** Returns the error for a refused request. It names `SCHED_NAMESPACE` if that may be the cause. */
function toRefused(request: Request, status: number, httpError: HttpError): Refused {
  const { SCHED_NAMESPACE } = process.env;
  const isDeniedOrMissing = status === 403 || status === 404;
  if (isDeniedOrMissing && request.path.endsWith(`namespace=${SCHED_NAMESPACE}`)) {
    httpError.detail += `; SCHED_NAMESPACE is ${SCHED_NAMESPACE}`;
  }
  return new Refused(httpError);
}

/** Sends requests to the nodes of a cluster, with failover and retries. */
export class Transport {
  readonly #options: TransportOptions;
  readonly addresses: string[];

  // The state of each node, by its address.
  readonly #connections = new Map<string, Connection>();
  readonly #avoidedUntil = new Map<string, number>();
  readonly #repliedAt = new Map<string, number>();

  readonly #shortCalls = new Limiter(CALLS_MAX);
  readonly #bulkCalls = new Limiter(BULK_CALLS_MAX);
  readonly #longPolls = new Limiter(CALLS_MAX);
  readonly #budget = new RetryBudget();

  /** The node that gets the next request. */
  address: string;

  /** The time of the application's last call. */
  #calledAt = 0;

  /** The time until which the circuit breaker is open and calls fail at once, or 0. */
  #breakerOpenUntil = 0;

  constructor(options: TransportOptions) {
    this.#options = options;
    this.addresses = findEndpoints(options.endpoints, options.token);
    this.address = this.addresses[0]!;
  }

  /** The name of the cluster in messages. */
  get cluster(): string {
    const isFromEnvironment = !this.#options.endpoints && process.env.SCHED_ENDPOINT;
    return isFromEnvironment ? "the cluster in SCHED_ENDPOINT" : "the cluster";
  }

  get namespace(): string {
    return (this.#options.namespace ?? process.env.SCHED_NAMESPACE) || "default";
  }

  /** Appends a query string with `parameters` and the namespace to `path`. */
  inNamespace(path: string, parameters: Record<string, string | string[]> = {}): string {
    const query = new URLSearchParams();
    for (const [name, values] of Object.entries({ ...parameters, namespace: this.namespace })) {
      for (const value of [values].flat()) {
        query.append(name, value);
      }
    }
    return `${path}?${query}`;
  }

  /**
   * Retries a request until it succeeds, is rejected permanently, or reaches the deadline. The node
   * may wait `waitMs` to respond. Requests with the same `ownKey` take effect once within a day.
   */
  async call<T>(
    method: string,
    path: string,
    body?: Request["body"],
    waitMs?: number,
    ownKey?: string,
  ): Promise<T> {
    this.#calledAt = now();
    if (this.#calledAt < this.#breakerOpenUntil) {
      throw new Unreachable(
        `not sent: ${this.cluster} at ${this.addresses.join(", ")} ` +
          "has not answered since an earlier call failed",
      );
    }

    const idempotencyKey = method === "GET" ? undefined : (ownKey ?? newIdempotencyKey());
    const request = { method, path, body, idempotencyKey };
    const { deadlineMs } = this.#options;

    // The deadline of a long poll starts only when the limiter lets it run.
    if (waitMs !== undefined) {
      return this.#longPolls.run(() => {
        const until = now() + waitMs + deadlineMs;
        return this.#repeat(request, until, TRY_TIMEOUT_MS, waitMs);
      });
    }

    const until = now() + deadlineMs;
    const size = body?.length ?? 0;
    const tryMs = size >= LARGE_BYTES_MIN ? LARGE_TRY_TIMEOUT_MS : TRY_TIMEOUT_MS;
    const limiter = size >= BULK_BYTES_MIN ? this.#bulkCalls : this.#shortCalls;
    return limiter.run(() => this.#repeat(request, until, tryMs));
  }

  /**
   * Tries a request until the time `until`. The timeout of a try grows by `tryMs` with each round
   * over all nodes.
   */
  async #repeat<T>(request: Request, until: number, tryMs: number, waitMs = 0): Promise<T> {
    const errorsByAddress = new Map<string, Error>();

    for (let tries = 1; now() < until; tries++) {
      const address = this.address;
      const round = Math.ceil(tries / this.addresses.length);

      try {
        const reply = await this.send<T>(request, waitMs + tryMs * round, until);
        this.#budget.recordReply();
        return reply;
      } catch (error) {
        errorsByAddress.set(address, error as Error);
        if (this.#isFinal(error, errorsByAddress)) {
          throw error;
        }

        const httpError = error instanceof Refused ? error.httpError : undefined;
        const mayRetry = await this.#waitForRetry(tries, httpError?.retry_after_ms ?? 0, until);
        if (mayRetry) {
          continue;
        }

        // A cluster that responds with 429 is reachable, so the caller gets its refusal.
        if (httpError?.status === 429) {
          throw error;
        }
        break;
      }
    }

    // Open the circuit breaker, unless a node has recently replied to another request.
    const { deadlineMs } = this.#options;
    const lastReplyAt = Math.max(...this.#repliedAt.values());
    if (lastReplyAt < now() - deadlineMs / 2) {
      void this.#probeUntilReply();
    }

    const details = [...errorsByAddress].map(
      ([address, error]) => `; ${address}: ${error.message}`,
    );
    throw new Unreachable(
      `${this.cluster} has not answered within ${deadlineMs} ms${details.join("")}`,
    );
  }

  /** Whether a further try cannot help, given this try's error and the last error of each node. */
  #isFinal(error: unknown, errorsByAddress: Map<string, Error>): boolean {
    if (error instanceof CredentialsError) {
      return true;
    }
    if (error instanceof Refused && !isTemporary(error.httpError)) {
      return true;
    }
    return this.addresses.every((address) => errorsByAddress.get(address) instanceof Untrusted);
  }

  /**
   * Pauses before a retry. After each full round over all nodes, it also waits until the retry
   * budget allows another try. Returns false if too little time is left before `until`.
   */
  async #waitForRetry(tries: number, pauseMsMin: number, until: number): Promise<boolean> {
    const needsBudget = tries % this.addresses.length === 0;

    for (let pauses = tries; ; pauses++) {
      const pauseMs = Math.max(backOffMs(pauses), pauseMsMin);
      if (now() + 2 * pauseMs >= until) {
        return false;
      }
      await sleep(pauseMs);

      const isAllowed = needsBudget ? this.#budget.tryWithdraw() : true;
      if (isAllowed) {
        return true;
      }
    }
  }

  /**
   * Opens the circuit breaker, so that calls fail at once, and probes the nodes in turn. Any
   * response with a status below 500 closes the breaker.
   */
  async #probeUntilReply(): Promise<void> {
    if (now() < this.#breakerOpenUntil) {
      return;
    }

    do {
      this.#breakerOpenUntil = now() + BREAKER_MS;
      await sleep(withJitter(PROBE_PAUSE_MS_MAX), undefined, { ref: false });

      // `send` itself closes the breaker if a node responds, so its outcome is not needed here.
      await this.send(PROBE, 2 * TRY_TIMEOUT_MS).catch(() => {});
    } while (now() < Math.min(this.#breakerOpenUntil, this.#calledAt + PROBING_MS));

    this.#breakerOpenUntil = 0;
  }

  /** Sends a request to one node. If that node fails, the next request goes to another. */
  async send<T>(request: Request, timeoutMs: number, until = Infinity): Promise<T> {
    timeoutMs = Math.min(timeoutMs, until - now());
    const address = this.address;
    const connection = this.#connect(address, timeoutMs);

    const sentAt = now();
    let reply: Reply;
    let document: unknown;
    try {
      reply = await connection.send(request, timeoutMs, until);
      document = parseBody(reply);
    } catch (error) {
      this.#recordFailure(address, connection, sentAt);
      throw error;
    }

    if (reply.status < 500) {
      this.#repliedAt.set(address, now());
      this.#avoidedUntil.delete(address);
      this.#breakerOpenUntil = 0;
    } else {
      this.moveOnFrom(address);
    }

    if (reply.status < 300) {
      this.#followLeader(reply);
      return document as T;
    }

    // If the token has changed at its source, the next try connects with the new one.
    if (reply.status === 401) {
      const currentToken = findToken(this.#options.token);
      if (!connection.hasToken(currentToken)) {
        this.#disconnect(address, connection);
        throw new Error("the token has been replaced");
      }
    }

    throw toRefused(request, reply.status, document as HttpError);
  }

  /**
   * Yields the pieces of a response that does not end by itself, from one node. If that node fails,
   * the next request goes to another.
   */
  async *stream(path: string, signal: AbortSignal): AsyncGenerator<string> {
    const address = this.address;
    const connection = this.#connect(address, TRY_TIMEOUT_MS);

    try {
      const response = await connection.openStream(path, STREAM_SILENCE_MS_MAX, signal);
      const status = response.statusCode ?? 0;
      if (status >= 300) {
        const httpError = parseBody({
          status,
          headers: response.headers,
          text: await text(response),
        });
        throw toRefused({ method: "GET", path }, status, httpError as HttpError);
      }
      yield* response;
    } catch (error) {
      if (!signal.aborted) {
        this.#recordFailure(address, connection, now());
      }
      throw error;
    }
  }

  /** Returns the connection to a node, and creates it if there is none. */
  #connect(address: string, timeoutMs: number): Connection {
    let connection = this.#connections.get(address);
    if (!connection) {
      connection = new Connection(address, findToken(this.#options.token), timeoutMs);
      this.#connections.set(address, connection);
    }
    return connection;
  }

  /** Leaves a node that has given no usable reply to a request that was sent at `sentAt`. */
  #recordFailure(address: string, connection: Connection, sentAt: number): void {
    // If the node has responded to other calls meanwhile, only this socket is bad. Keep the node's
    // other sockets, because handshakes are expensive.
    const repliedAt = this.#repliedAt.get(address) ?? 0;
    if (repliedAt > sentAt) {
      return;
    }

    this.#avoidedUntil.set(address, now() + AVOID_MS);
    this.#disconnect(address, connection);
    this.moveOnFrom(address);
  }

  /** Sends further requests to the leader that a reply names, if it is known and not avoided. */
  #followLeader(reply: Reply): void {
    const leader = String(reply.headers["sched-leader"]);
    const avoidedUntil = this.#avoidedUntil.get(leader) ?? 0;
    if (this.addresses.includes(leader) && now() >= avoidedUntil) {
      this.address = leader;
    }
  }

  #disconnect(address: string, connection: Connection): void {
    if (this.#connections.get(address) === connection) {
      this.#connections.delete(address);
    }
    void connection.close();
  }

  /** Sends further requests to the next node, unless they no longer go to `address`. */
  moveOnFrom(address: string): void {
    if (this.address === address) {
      const nextIndex = (this.addresses.indexOf(address) + 1) % this.addresses.length;
      this.address = this.addresses[nextIndex]!;
    }
  }
}
