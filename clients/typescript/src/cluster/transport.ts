// Chooses a node for each call, and retries failed calls. A call that changes state uses the same
// idempotency key in all tries, so the cluster carries it out only once.
//
// Two mechanisms limit the damage of an outage. Retries share a budget, so the load on the cluster
// does not grow with the number of waiting calls. And a circuit breaker opens when a call reaches
// its deadline. Further calls then fail at once, until a probe request reaches the cluster.

import { randomUUID } from "node:crypto";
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
const TRY_MS = 2000;
/**
 * Timeout for the first try of a large request. It is long, because an early retry would only add
 * to the load of a slow cluster.
 */
const LARGE_TRY_MS = 8000;
const LARGE_BYTES_MIN = 16 * 1024;
/**
 * Lifetime of an idempotency key. It is long enough even if the client's clock is wrong by some
 * minutes.
 */
const KEY_MS = 600_000;
/**
 * After this client has failed to reach the leader, it sends its calls through the other nodes for
 * this long.
 */
const AVOID_MS = 30_000;
/** Maximum number of calls in progress, because each needs a socket. */
const CALLS_MAX = 128;
/**
 * Size from which the leader replicates calls one after the other. They wait apart, so that they
 * take no sockets from small calls.
 */
const BULK_BYTES_MIN = 128 * 1024;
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
const PROBE_PAUSE_MS_MAX = 1000;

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
    if (!(error instanceof Refused && error.httpError.status === status)) throw error;
  };
}

/** Returns the delay before the next retry, given the number of consecutive failures. */
function backOffMs(failures: number): number {
  return Math.min(10 * 2 ** failures, 400) * (0.5 + Math.random() / 2);
}

export class Transport {
  readonly #options: TransportOptions;
  readonly addresses: string[];
  readonly #connections = new Map<string, Connection>();
  readonly #avoidedUntil = new Map<string, number>();
  readonly #shortCalls = new Limiter(CALLS_MAX);
  readonly #bulkCalls = new Limiter(BULK_CALLS_MAX);
  readonly #waitingCalls = new Limiter(CALLS_MAX);
  readonly #repliedAt = new Map<string, number>();
  readonly #budget = new RetryBudget();
  /** The node that gets the next request. */
  address: string;
  #calledAt = 0;
  #brokenUntil = 0;

  constructor(options: TransportOptions) {
    this.#options = options;
    this.addresses = findEndpoints(options.endpoints, options.token);
    this.address = this.addresses[0]!;
  }

  /** What messages call the cluster. */
  get cluster(): string {
    return !this.#options.endpoints && process.env.SCHED_ENDPOINT
      ? "the cluster in SCHED_ENDPOINT"
      : "the cluster";
  }

  get namespace(): string {
    return (this.#options.namespace ?? process.env.SCHED_NAMESPACE) || "default";
  }

  /** Appends a query string with `parameters` and the namespace to `path`. */
  inNamespace(path: string, parameters: Record<string, string> = {}): string {
    return `${path}?${new URLSearchParams({ ...parameters, namespace: this.namespace })}`;
  }

  /**
   * Retries a request until it succeeds, is rejected permanently, or reaches the deadline. The node
   * may wait `waitMs` to respond.
   */
  async call<T>(method: string, path: string, body?: Request["body"], waitMs?: number): Promise<T> {
    if ((this.#calledAt = now()) < this.#brokenUntil) {
      throw new Unreachable(
        `not sent: ${this.cluster} at ${this.addresses.join(", ")} has not answered since an earlier call failed`,
      );
    }
    const idempotencyKey =
      method === "GET"
        ? undefined
        : `once-${Date.now() + KEY_MS}-${randomUUID().replaceAll("-", "")}`;
    const request = { method, path, body, idempotencyKey };
    const { deadlineMs } = this.#options;
    if (waitMs !== undefined)
      return this.#waitingCalls.run(() =>
        this.#repeat(request, now() + waitMs + deadlineMs, TRY_MS, waitMs),
      );
    const [until, size] = [now() + deadlineMs, body?.length ?? 0];
    const limiter = size >= BULK_BYTES_MIN ? this.#bulkCalls : this.#shortCalls;
    return limiter.run(() =>
      this.#repeat(request, until, size >= LARGE_BYTES_MIN ? LARGE_TRY_MS : TRY_MS),
    );
  }

  async #repeat<T>(request: Request, until: number, tryMs: number, waitMs = 0): Promise<T> {
    const errors = new Map<string, Error>();
    for (let tries = 1; now() < until; tries++) {
      const address = this.address;
      try {
        const reply = await this.send<T>(
          request,
          waitMs + tryMs * Math.ceil(tries / this.addresses.length),
          until,
        );
        this.#budget.recordReply();
        return reply;
      } catch (error) {
        const httpError = error instanceof Refused ? error.httpError : undefined;
        if (error instanceof CredentialsError || (httpError && !isTemporary(httpError)))
          throw error;
        errors.set(address, error as Error);
        if (this.addresses.every((address) => errors.get(address) instanceof Untrusted))
          throw error;
        if (await this.#waitForRetry(tries, httpError?.retry_after_ms ?? 0, until)) continue;
        if (httpError?.status === 429) throw error;
        break;
      }
    }
    if (Math.max(...this.#repliedAt.values()) < now() - this.#options.deadlineMs / 2)
      void this.#probeUntilReply();
    const details = [...errors]
      .map(([address, error]) => `; ${address}: ${error.message}`)
      .join("");
    throw new Unreachable(
      `${this.cluster} has not answered within ${this.#options.deadlineMs} ms${details}`,
    );
  }

  /**
   * Pauses before a retry. After each full round over all nodes, it also waits until the retry
   * budget allows another try. Returns false if too little time is left before `until`.
   */
  async #waitForRetry(tries: number, pauseMsMin: number, until: number): Promise<boolean> {
    for (let pauses = tries; ; pauses++) {
      const pauseMs = Math.max(backOffMs(pauses), pauseMsMin);
      if (now() + 2 * pauseMs >= until) return false;
      await sleep(pauseMs);
      if (tries % this.addresses.length !== 0 || this.#budget.tryWithdraw()) return true;
    }
  }

  /**
   * Opens the circuit breaker, so that calls fail at once, and probes the nodes in turn. Any
   * response with a status below 500 closes the breaker.
   */
  async #probeUntilReply(): Promise<void> {
    if (now() < this.#brokenUntil) return;
    do {
      this.#brokenUntil = now() + BREAKER_MS;
      await sleep(PROBE_PAUSE_MS_MAX * (0.5 + Math.random() / 2), undefined, { ref: false });
      await this.send(PROBE, 2 * TRY_MS).catch(() => {});
    } while (now() < Math.min(this.#brokenUntil, this.#calledAt + PROBING_MS));
    this.#brokenUntil = 0;
  }

  /** Sends a request to one node. If that node fails, the next request goes to another. */
  async send<T>(request: Request, timeoutMs: number, until = Infinity): Promise<T> {
    timeoutMs = Math.min(timeoutMs, until - now());
    const address = this.address;
    const connection =
      this.#connections.get(address) ??
      new Connection(address, findToken(this.#options.token), timeoutMs);
    this.#connections.set(address, connection);
    const sentAt = now();
    let reply: Reply;
    let document: unknown;
    try {
      reply = await connection.send(request, timeoutMs, until);
      const isJson = reply.headers["content-type"]?.includes("json");
      if (!isJson && reply.status >= 300)
        throw new Error(`unexpected answer with status ${reply.status}`);
      document = isJson ? JSON.parse(reply.text) : reply.text;
    } catch (error) {
      // If the node has responded to other calls meanwhile, only this socket is bad. Keep the
      // node's other sockets, because handshakes are expensive.
      if ((this.#repliedAt.get(address) ?? 0) > sentAt) throw error;
      this.#avoidedUntil.set(address, now() + AVOID_MS);
      this.#disconnect(address, connection);
      this.moveOnFrom(address);
      throw error;
    }
    if (reply.status < 500) {
      this.#repliedAt.set(address, now());
      this.#avoidedUntil.delete(address);
      this.#brokenUntil = 0;
    }
    if (reply.status < 300) {
      const leader = String(reply.headers["sched-leader"]);
      if (this.addresses.includes(leader) && now() >= (this.#avoidedUntil.get(leader) ?? 0))
        this.address = leader;
      return document as T;
    }
    if (reply.status >= 500) this.moveOnFrom(address);
    if (reply.status === 401 && !connection.hasToken(findToken(this.#options.token))) {
      this.#disconnect(address, connection);
      throw new Error("the token has been replaced");
    }
    const httpError = document as HttpError;
    if (
      [403, 404].includes(reply.status) &&
      request.path.endsWith(`namespace=${process.env.SCHED_NAMESPACE}`)
    ) {
      httpError.detail += `; SCHED_NAMESPACE is ${process.env.SCHED_NAMESPACE}`;
    }
    throw new Refused(httpError);
  }

  #disconnect(address: string, connection: Connection): void {
    if (this.#connections.get(address) === connection) this.#connections.delete(address);
    void connection.close();
  }

  moveOnFrom(address: string): void {
    if (this.address === address)
      this.address = this.addresses[(this.addresses.indexOf(address) + 1) % this.addresses.length]!;
  }
}
