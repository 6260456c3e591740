// Connections to one node. The client sends its token only after the server has proved that it
// belongs to the token's cluster.
//
// The client first downloads the cluster's certificate over an unverified connection, and checks it
// against the fingerprint in the token. OpenSSL then uses this certificate as the only trust
// anchor.

import type { ClientRequest, IncomingHttpHeaders } from "node:http";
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

  async #createAgent(address: string, timeoutMs: number): Promise<Agent> {
    const unverified = {
      ...this.#options,
      path: "/trust",
      agent: new Agent({ rejectUnauthorized: false }),
    };
    const { text } = await exchange(request(unverified), undefined, timeoutMs, FILE_BYTES_MAX);
    // Select the certificate by its fingerprint, because a node sends several certificates after
    // the cluster key has changed.
    const certificate = parseCertificates(text).find(
      (certificate) => fingerprintOf(certificate) === this.#token.cluster,
    );
    if (!certificate) {
      throw new Untrusted(
        `${address} does not belong to cluster ${this.#token.cluster}; check the address and the token, make a proxy pass TCP through, ` +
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
      noDelay: true,
    });
    return agent.on("free", () => this.#admit(agent));
  }

  /** Starts queued requests, as long as a socket is free or another TLS handshake is allowed. */
  #admit(agent: Agent): void {
    for (const start of this.#waiting) {
      if (this.#handshakes >= HANDSHAKES_MAX && Object.keys(agent.freeSockets).length === 0) return;
      this.#waiting.delete(start);
      start();
    }
  }

  #countHandshake(agent: Agent, outgoing: ClientRequest): void {
    if (outgoing.reusedSocket) return;
    this.#handshakes++;
    const ended = new Promise((resolve) =>
      outgoing
        .once("close", resolve)
        .once("socket", (socket) => socket.once("secureConnect", resolve)),
    );
    void ended.then(() => {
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
    if (body !== undefined) headers["content-type"] = "application/json";
    if (idempotencyKey) headers["idempotency-key"] = idempotencyKey;
    const agent = await this.#agent;
    // Queue the request until a socket is free or an earlier call fails. The time in the queue does
    // not count towards `timeoutMs`. If that time counted, the request would start with little time
    // left and probably time out, and a timeout destroys the socket.
    return new Promise((resolve, reject) => {
      this.#waiting.add(() => {
        if (this.#isClosed) return reject(new Error("another call to it has just failed"));
        if (now() >= until) return reject(new Error("no socket became free in time"));
        const outgoing = request({ ...this.#options, method, path: `/v1${path}`, headers, agent });
        this.#countHandshake(agent, outgoing);
        resolve(exchange(outgoing, body, Math.min(timeoutMs, until - now()), REPLY_BYTES_MAX));
      });
      this.#admit(agent);
    });
  }

  /** Closes the idle sockets now. Each busy socket closes after its response has arrived. */
  async close(): Promise<void> {
    this.#isClosed = true;
    const agent = await this.#agent.catch(() => undefined);
    if (!agent) return;
    agent.maxFreeSockets = 0;
    for (const socket of Object.values(agent.freeSockets).flat()) socket?.destroy();
  }
}

/**
 * Returns the certificate in PEM, with its validity period widened as far as the date format
 * allows. Trust should depend only on the fingerprint, but a certificate from a company's CA
 * expires, and OpenSSL would then reject it. Editing the dates works because OpenSSL does not
 * verify a trust anchor's signature.
 */
function toTrustAnchor(certificate: Buffer): string {
  const replaceDate = (date: string, short: string, long: string) =>
    date.slice(0, 2) + (date[0] === "\x17" ? short : long);
  const widen = (_: string, start: string, end: string) =>
    replaceDate(start, "700101000000Z", "19700101000000Z") +
    replaceDate(end, "491231235959Z", "99991231235959Z");
  const undated = Buffer.from(certificate.toString("latin1").replace(VALIDITY, widen), "latin1");
  const base64 = Buffer.concat([undated, TRUSTED_FOR_SERVERS]).toString("base64");
  return `-----BEGIN TRUSTED CERTIFICATE-----\n${base64.replace(/.{1,64}/g, "$&\n")}-----END TRUSTED CERTIFICATE-----\n`;
}

function exchange(
  outgoing: ClientRequest,
  body: Request["body"],
  timeoutMs: number,
  bytesMax: number,
): Promise<Reply> {
  return new Promise((resolve, reject) => {
    outgoing.once("response", (incoming) => {
      const chunks: Buffer[] = [];
      let bytes = 0;
      incoming.on("error", fail).on("data", (chunk: Buffer) => {
        bytes += chunk.length;
        if (bytes > bytesMax) fail(new Error(`the answer has more than ${bytesMax} bytes`));
        else chunks.push(chunk);
      });
      incoming.on("end", () => {
        clearTimeout(timer);
        resolve({
          status: incoming.statusCode ?? 0,
          headers: incoming.headers,
          text: Buffer.concat(chunks).toString(),
        });
      });
    });
    const [dueAt, giveUp] = [
      now() + timeoutMs,
      () => fail(new Error(`no answer within ${timeoutMs} ms`)),
    ];
    let timer: NodeJS.Timeout = setTimeout(
      () => (now() > dueAt + STALL_MS ? (timer = setTimeout(giveUp, timeoutMs)) : giveUp()),
      timeoutMs,
    );
    function fail(error: NodeJS.ErrnoException): void {
      clearTimeout(timer);
      outgoing.destroy();
      // Fall back to the error code, because the message is empty if connecting to a host with
      // several addresses fails.
      error.message ||= String(error.code);
      reject(error);
    }
    outgoing.on("error", fail).end(body);
  });
}
