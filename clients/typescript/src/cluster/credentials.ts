// Finds the node addresses and the token for a client. The search order is the same as in
// `schedcli`, and docs/reference/security.md describes it.

import { createHash, createPrivateKey, hkdfSync } from "node:crypto";
import { closeSync, constants, fstatSync, openSync, readFileSync, type Stats } from "node:fs";
import { isAbsolute, join } from "node:path";
import { CredentialsError } from "../errors.js";

/**
 * Maximum size of a credentials file. It leaves plenty of room for a key, a certificate chain or a
 * hundred saved logins.
 */
export const FILE_BYTES_MAX = 256 * 1024;
const PORT_DEFAULT = 7400;

export interface Token {
  /** Fingerprint of the token's cluster. The token may be sent only to that cluster. */
  cluster: string;
  text: string;
}

/** Returns `HOST:PORT` of each node. */
export function findEndpoints(
  given: string | readonly string[] | undefined,
  token: string | undefined,
): string[] {
  const hasOwnToken =
    (token ?? process.env.SCHED_TOKEN ?? process.env.SCHED_TOKEN_FILE) !== undefined;
  const found =
    given ??
    (process.env.SCHED_ENDPOINT ||
      (!hasOwnToken && readContext()?.endpoints.join()) ||
      "127.0.0.1");
  return [...new Set(String(found).split(",").map(parseEndpoint))];
}

function parseEndpoint(endpoint: string): string {
  const [, host, port = PORT_DEFAULT] =
    /^(?:https:\/\/)?([\w.-]+|\[[\da-f:.]+\])(?::(\d+))?\/?$/i.exec(endpoint.trim()) ?? [];
  if (host && Number(port) <= 0xffff) return `${host}:${port}`;
  const problem = endpoint.includes("http://")
    ? "nodes always use TLS; leave out `http://`"
    : "expected HOST:PORT";
  throw new RangeError(`endpoint "${endpoint}": ${problem}`);
}

/**
 * Returns the token from the first source that exists. If that source is damaged, this throws
 * instead of trying the next source, whose token might have different rights.
 */
export function findToken(given: string | undefined): Token {
  const token = readFirstToken(given);
  const cluster = process.env.SCHED_TRUST?.trim().toLowerCase() ?? token.cluster;
  if (!/^[a-z2-7]{26}$/.test(cluster))
    throw new CredentialsError("SCHED_TRUST: expected 26 characters from a to z and 2 to 7");
  return { cluster, text: token.text.replace(token.cluster, cluster) };
}

function readFirstToken(given: string | undefined): Token {
  const { SCHED_TOKEN, SCHED_TOKEN_FILE, SCHED_DATA_DIR } = process.env;
  if (given !== undefined) return parseToken("token", given);
  if (SCHED_TOKEN !== undefined) return parseToken("SCHED_TOKEN", SCHED_TOKEN);
  if (SCHED_TOKEN_FILE !== undefined) {
    const text = readFile(SCHED_TOKEN_FILE, { isPrivate: false });
    if (text === undefined) throw new CredentialsError(`${SCHED_TOKEN_FILE}: does not exist`);
    return parseToken(SCHED_TOKEN_FILE, text);
  }
  const context = readContext();
  if (context) return context.token;
  const nodeKey = SCHED_DATA_DIR && join(SCHED_DATA_DIR, "keys/cluster.key");
  for (const path of [nodeKey, userFile("XDG_STATE_HOME", ".local/state", "cluster.key")]) {
    const token = path && readAdminToken(path);
    if (token) return token;
  }
  throw new CredentialsError(
    "no credentials found; start `schednode dev`, run `schedcli login`, or set SCHED_TOKEN or SCHED_TOKEN_FILE",
  );
}

function parseToken(source: string, given: string): Token {
  const [text, cluster] =
    /^sched_([a-z2-7]{26})_(?:0|[1-9]\d{0,19})_[a-z2-7]{52}$/.exec(given.trim().toLowerCase()) ??
    [];
  if (text && cluster) return { cluster, text };
  throw new CredentialsError(
    `${source}: this is not a token; expected sched_FINGERPRINT_ID_SECRET; was it copied completely?`,
  );
}

/**
 * Derives the admin token from the cluster key in the file `path`. Returns `undefined` if the file
 * does not exist.
 */
export function readAdminToken(path: string): Token | undefined {
  const text = readFile(path);
  if (text === undefined) return undefined;
  try {
    const scalar = Buffer.from(createPrivateKey(text).export({ format: "jwk" }).d!, "base64url");
    // The HKDF label "admin token" is prefixed with its length, as an 8-byte integer.
    const secret = hkdfSync(
      "sha256",
      scalar,
      "sched cluster key 1",
      "\0\0\0\0\0\0\0\x0badmin token",
      32,
    );
    const cluster = fingerprintOf(parseCertificates(text)[0]!);
    return { cluster, text: `sched_${cluster}_0_${base32(new Uint8Array(secret))}` };
  } catch {
    throw new CredentialsError(
      `${path}: is not a cluster key; expected a private key and its certificate, as from \`schednode key\``,
    );
  }
}

/** Parses a PEM string, and returns its certificates in DER. */
export function parseCertificates(text: string): Buffer[] {
  return [...text.matchAll(/-----BEGIN CERTIFICATE-----([^-]*)-----END/g)].map((block) =>
    Buffer.from(block[1]!, "base64"),
  );
}

export function fingerprintOf(certificate: Buffer): string {
  return base32(createHash("sha256").update(certificate).digest().subarray(0, 16));
}

function base32(bytes: Uint8Array): string {
  const bits = Array.from(bytes, (byte) => byte.toString(2).padStart(8, "0")).join("");
  return bits.replace(/.{1,5}/g, (group) =>
    "abcdefghijklmnopqrstuvwxyz234567".charAt(parseInt(group.padEnd(5, "0"), 2)),
  );
}

/** Returns the node addresses and the token that `schedcli login` saved as the current context. */
function readContext(): { endpoints: string[]; token: Token } | undefined {
  const path = userFile("XDG_CONFIG_HOME", ".config", "contexts.toml");
  if (!path) return undefined;
  const values = parseContexts(path, readFile(path) ?? "");
  const current = values.get("current")?.[0];
  if (current === undefined) return undefined;
  const token = values.get(`${current}.token`)?.[0];
  if (token === undefined)
    throw new CredentialsError(
      `${path}: there is no context "${current}"; run \`schedcli login\` again`,
    );
  return { endpoints: values.get(`${current}.endpoints`) ?? [], token: parseToken(path, token) };
}

/**
 * Parses the subset of TOML that `schedcli login` writes, and skips comments. Returns a map from
 * `KEY` or `CONTEXT.KEY` to the key's string values.
 */
function parseContexts(path: string, file: string): Map<string, string[]> {
  const text = String.raw`"[^"\\\n]*"|'[^'\n]*'`;
  const statement = String.raw`\s+|#.*|\[contexts(?:\.([\w-]+|${text}))?\]|(\w+) *= *(${text}|\[(?:${text}|[\s,])*\])`;
  const unquote = (quoted: string) => quoted.replace(/^["']|["']$/g, "");
  const values = new Map<string, string[]>();
  let prefix = "";
  let length = 0;
  for (const [whole, context, key, value] of file.matchAll(new RegExp(statement, "gy"))) {
    if (context) prefix = `${unquote(context)}.`;
    if (value) values.set(prefix + key, value.match(new RegExp(text, "g"))?.map(unquote) ?? []);
    length += whole.length;
  }
  if (length === file.length) return values;
  throw new CredentialsError(
    `${path}: line ${file.slice(0, length).split("\n").length} is not as \`schedcli login\` writes it`,
  );
}

/**
 * Returns the path of a file in an XDG base directory. The environment variable named by `variable`
 * is ignored if it holds a relative path, as the XDG specification requires.
 */
function userFile(variable: string, belowHome: string, name: string): string | undefined {
  const base = [process.env[variable] ?? "", join(process.env.HOME ?? "", belowHome)].find(
    isAbsolute,
  );
  return base && join(base, "sched", name);
}

function readFile(path: string, { isPrivate } = { isPrivate: true }): string | undefined {
  let file: number | undefined;
  try {
    // Use `O_NONBLOCK`, because opening a named pipe that has no writer would block.
    file = openSync(path, constants.O_RDONLY | constants.O_NONBLOCK);
    const status = fstatSync(file);
    if (!status.isFile() || status.size > FILE_BYTES_MAX)
      throw new Error(`expected a file of at most ${FILE_BYTES_MAX / 1024} KiB`);
    if (isPrivate && process.geteuid) checkPrivate(status, process.geteuid());
    return readFileSync(file, "utf8");
  } catch (error) {
    if ((error as NodeJS.ErrnoException).code === "ENOENT") return undefined;
    throw new CredentialsError(`${path}: ${(error as Error).message}`);
  } finally {
    if (file !== undefined) closeSync(file);
  }
}

/**
 * Throws if other users have access to a file. As an exception, a file that root owns may be
 * readable by its group, because mounted secrets have these permissions.
 */
function checkPrivate({ uid, mode }: Stats, user: number): void {
  if (user !== 0 && uid !== 0 && uid !== user)
    throw new Error(`belongs to user ${uid}, but this process runs as user ${user}`);
  if (mode & (uid === 0 ? 0o037 : 0o077))
    throw new Error("other users have access to it; run `chmod 600` on it");
}
