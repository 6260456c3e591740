// Connections to one node. The client sends its token only after the server has proved that it
// belongs to the token's cluster.
//
// The client first downloads the cluster's certificate over an unverified connection, and checks it
// against the fingerprint in the token. OpenSSL then uses this certificate as the only trust
// anchor.

import type { ClientRequest, IncomingHttpHeaders, IncomingMessage } from "node:http";
import { Agent, request, type RequestOptions } from "node:https";
import { createSecureContext } from "node:tls";
import { now } from "../duration.js";
import { Untrusted } from "../errors.js";
import { FILE_BYTES_MAX, fingerprintOf, parseCertificates, type Token } from "./credentials.js";

/**
 * The host name in node certificates. It is the same for all nodes, regardless of their addresses.
 */
const CLUSTER_NAME = "sched.internal";

/** Maximum size of a response. It is below the length of the longest string in Node.js. */
const REPLY_BYTES_MAX = 400 * 1024 * 1024;

/**
 * Maximum number of concurrent TLS handshakes. Handshakes are expensive for a node, so a burst of
 * calls completes sooner if the calls reuse existing sockets.
 */
const HANDSHAKES_MAX = 4;

/**
 * If a request's timer fires this late, the process was stalled. The request then gets more time,
 * because its response may have arrived during the stall.
 */
const STALL_MS = 250;

/**
 * Bytes that mark a certificate as "trusted for servers" in OpenSSL. Without this mark, OpenSSL
 * accepts only a self-signed certificate as a trust anchor.
 */
const TRUSTED_FOR_SERVERS = Buffer.from("300c300a06082b06010505070301", "hex");

/**
 * The two dates of a certificate's validity period in DER. Each has the short or the long format.
 */
const VALIDITY =
  /(?<=\x30[\x1e\x20\x22])(\x17\x0d\d{12}Z|\x18\x0f\d{14}Z)(\x17\x0d\d{12}Z|\x18\x0f\d{14}Z)/;

export interface Request {
  method: string;

  /** URL path, relative to `/v1`. */
  path: string;

  body?: string | Buffer;
  idempotencyKey?: string;
}

export interface Reply {
  status: number;
  headers: IncomingHttpHeaders;
  text: string;
}

/** The sockets to one node, and the requests that wait for one. */
export class Connection {
  readonly #options: RequestOptions;
  readonly #token: Token;
  readonly #agent: Promise<Agent>;

  /** Requests that wait for a free socket, or for their turn to open a new socket. */
  readonly #waiting = new Set<() => void>();

  #handshakes = 0;
  #isClosed = false;

  constructor(address: string, token: Token, timeoutMs: number) {
    const colon = address.lastIndexOf(":");
    this.#options = {
      host: address.slice(0, colon).replace(/[[\]]/g, ""),
      port: address.slice(colon + 1),
      servername: CLUSTER_NAME,
    };
    this.#token = token;
    this.#agent = this.#createAgent(address, timeoutMs);
  }

  /** Downloads the cluster's certificate, and returns an agent that trusts only that. */
  async #createAgent(address: string, timeoutMs: number): Promise<Agent> {
    const trustRequest = request({
      ...this.#options,
      path: "/trust",
      agent: new Agent({ rejectUnauthorized: false }),
    });
    const { text } = await exchange(trustRequest, undefined, timeoutMs, FILE_BYTES_MAX);

    // Select the certificate by its fingerprint, because a node sends several certificates after
    // the cluster key has changed.
    const { cluster } = this.#token;
    const certificates = parseCertificates(text);
    const certificate = certificates.find((candidate) => fingerprintOf(candidate) === cluster);
    if (!certificate) {
      throw new Untrusted(
        `${address} does not belong to cluster ${cluster}; ` +
          "check the address and the token, make a proxy pass TCP through, " +
          "or if the cluster has a new key, set SCHED_TRUST to its fingerprint",
      );
    }

    // Set `rejectUnauthorized` explicitly, so that `NODE_TLS_REJECT_UNAUTHORIZED` cannot turn off
    // certificate verification.
    const secureContext = createSecureContext({ ca: toTrustAnchor(certificate) });
    const agent = new Agent({
      secureContext,
      rejectUnauthorized: true,
      keepAlive: true,
    });
    agent.on("free", () => this.#admit(agent));
    return agent;
  }

  /** Starts queued requests, as long as a socket is free or another TLS handshake is allowed. */
  #admit(agent: Agent): void {
    for (const start of this.#waiting) {
      if (this.#handshakes >= HANDSHAKES_MAX && Object.keys(agent.freeSockets).length === 0) {
        return;
      }

      this.#waiting.delete(start);
      start();
    }
  }

  /** Counts a request that needs a new socket, until its handshake has ended or failed. */
  #countHandshake(agent: Agent, outgoing: ClientRequest): void {
    if (outgoing.reusedSocket) {
      return;
    }

    this.#handshakes++;
    const handshakeEnded = new Promise((resolve) => {
      outgoing.once("close", resolve);
      outgoing.once("socket", (socket) => socket.once("secureConnect", resolve));
    });

    void handshakeEnded.then(() => {
      this.#handshakes--;
      this.#admit(agent);
    });
  }

  hasToken(token: Token): boolean {
    return this.#token.text === token.text;
  }

  /**
   * Sends a request. It times out `timeoutMs` after it gets a socket, or at the deadline `until`,
   * whichever comes first.
   */
  async send(
    { method, path, body, idempotencyKey }: Request,
    timeoutMs: number,
    until: number,
  ): Promise<Reply> {
    const headers: Record<string, string> = { authorization: `Bearer ${this.#token.text}` };
    if (body !== undefined) {
      headers["content-type"] = "application/json";
    }
    if (idempotencyKey) {
      headers["idempotency-key"] = idempotencyKey;
    }

    const agent = await this.#agent;

    // Queue the request until `#admit` finds a free socket or allows a handshake. The time in the
    // queue does not count towards `timeoutMs`. If that time counted, the request would start with
    // little time left and probably time out, and a timeout destroys the socket.
    return new Promise((resolve, reject) => {
      this.#waiting.add(() => {
        if (this.#isClosed) {
          reject(new Error("another request to it has just failed"));
          return;
        }
        if (now() >= until) {
          reject(new Error("no socket became free in time"));
          return;
        }

        const outgoing = request({ ...this.#options, method, path: `/v1${path}`, headers, agent });
        this.#countHandshake(agent, outgoing);

        const timeLeftMs = Math.min(timeoutMs, until - now());
        resolve(exchange(outgoing, body, timeLeftMs, REPLY_BYTES_MAX));
      });

      this.#admit(agent);
    });
  }

  /** Sends a GET request, and returns its response as a stream of text. */
  async openStream(
    path: string,
    silenceMsMax: number,
    signal: AbortSignal,
  ): Promise<IncomingMessage> {
    const outgoing = request({
      ...this.#options,
      path: `/v1${path}`,
      headers: { authorization: `Bearer ${this.#token.text}` },
      agent: await this.#agent,
      timeout: silenceMsMax,
      signal,
    });
    outgoing.on("timeout", () => outgoing.destroy(new Error(`silent for ${silenceMsMax} ms`)));

    // After the response has begun, an error also ends its stream.
    return new Promise((resolve, reject) => {
      outgoing.on("error", reject);
      outgoing.once("response", (incoming) => resolve(incoming.setEncoding("utf8")));
      outgoing.end();
    });
  }

  /** Closes the idle sockets now. Each busy socket closes after its response has arrived. */
  async close(): Promise<void> {
    this.#isClosed = true;

    const agent = await this.#agent.catch(() => undefined);
    if (!agent) {
      return;
    }

    agent.maxFreeSockets = 0;
    for (const socket of Object.values(agent.freeSockets).flat()) {
      socket?.destroy();
    }
  }
}

/**
 * Returns the certificate in PEM, with its validity period widened as far as the date format
 * allows. Trust should depend only on the fingerprint, but a certificate from a company's CA
 * expires, and OpenSSL would then reject it. Editing the dates works because OpenSSL does not
 * verify a trust anchor's signature.
 */
function toTrustAnchor(certificate: Buffer): string {
  const original = certificate.toString("latin1");
  const widened = original.replace(VALIDITY, (_, start: string, end: string) => {
    const earliestStart = replaceDate(start, "700101000000Z", "19700101000000Z");
    const latestEnd = replaceDate(end, "491231235959Z", "99991231235959Z");
    return earliestStart + latestEnd;
  });

  const anchor = Buffer.concat([Buffer.from(widened, "latin1"), TRUSTED_FOR_SERVERS]);
  const lines = anchor.toString("base64").replace(/.{1,64}/g, "$&\n");
  return `-----BEGIN TRUSTED CERTIFICATE-----\n${lines}-----END TRUSTED CERTIFICATE-----\n`;
}

/** Replaces a date in DER with the text that has the same format. Its tag and length stay. */
function replaceDate(date: string, shortText: string, longText: string): string {
  const tagAndLength = date.slice(0, 2);
  const isShort = date[0] === "\x17";
  return tagAndLength + (isShort ? shortText : longText);
}

/** Sends a request, and reads its whole response. Any failure destroys the request's socket. */
function exchange(
  outgoing: ClientRequest,
  body: Request["body"],
  timeoutMs: number,
  bytesMax: number,
): Promise<Reply> {
  return new Promise((resolve, reject) => {
    const cancelTimeout = startTimeout(timeoutMs, () => {
      fail(new Error(`no answer within ${timeoutMs} ms`));
    });

    function fail(error: NodeJS.ErrnoException): void {
      cancelTimeout();
      outgoing.destroy();

      // Fall back to the error code, because the message is empty if connecting to a host with
      // several addresses fails.
      error.message ||= String(error.code);
      reject(error);
    }

    outgoing.once("response", (incoming) => {
      const chunks: Buffer[] = [];
      let bytes = 0;

      incoming.on("error", fail);
      incoming.on("data", (chunk: Buffer) => {
        bytes += chunk.length;
        if (bytes > bytesMax) {
          fail(new Error(`the answer has more than ${bytesMax} bytes`));
        } else {
          chunks.push(chunk);
        }
      });
      incoming.on("end", () => {
        cancelTimeout();
        const text = Buffer.concat(chunks).toString();
        resolve({ status: incoming.statusCode ?? 0, headers: incoming.headers, text });
      });
    });

    outgoing.on("error", fail);
    outgoing.end(body);
  });
}

/**
 * Calls `onTimeout` after `timeoutMs`. If the process was stalled then, the time starts once more.
 * Returns a function that cancels the timeout.
 */
function startTimeout(timeoutMs: number, onTimeout: () => void): () => void {
  const dueAt = now() + timeoutMs;
  let timer = setTimeout(() => {
    const wasStalled = now() > dueAt + STALL_MS;
    if (wasStalled) {
      timer = setTimeout(onTimeout, timeoutMs);
    } else {
      onTimeout();
    }
  }, timeoutMs);

  return () => clearTimeout(timer);
}
