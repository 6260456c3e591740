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
const PORT_MAX = 0xffff;

/** A node's address. The groups are the host and the optional port. */
const ENDPOINT = /^(?:https:\/\/)?([\w.-]+|\[[\da-f:.]+\])(?::(\d+))?\/?$/i;

/** `sched_FINGERPRINT_ID_SECRET`. The group is the fingerprint. */
const TOKEN = /^sched_([a-z2-7]{26})_(?:0|[1-9]\d{0,19})_[a-z2-7]{52}$/;

const BASE32_DIGITS = "abcdefghijklmnopqrstuvwxyz234567";

export interface Token {
  /** Fingerprint of the token's cluster. The token may be sent only to that cluster. */
  cluster: string;

  text: string;
}

/** Returns `HOST:PORT` of each node. */
export function findEndpoints(
  endpointsOption: string | readonly string[] | undefined,
  tokenOption: string | undefined,
): string[] {
  const endpoints = endpointsOption ?? findDefaultEndpoints(tokenOption);
  const addresses = String(endpoints).split(",").map(parseEndpoint);
  return [...new Set(addresses)];
}

/** Returns the endpoints of a client that has no option for them, separated by commas. */
function findDefaultEndpoints(tokenOption: string | undefined): string {
  const { SCHED_ENDPOINT, SCHED_TOKEN, SCHED_TOKEN_FILE } = process.env;
  if (SCHED_ENDPOINT) {
    return SCHED_ENDPOINT;
  }

  // The addresses of a saved login are used only together with its token.
  const hasOwnToken = (tokenOption ?? SCHED_TOKEN ?? SCHED_TOKEN_FILE) !== undefined;
  const context = hasOwnToken ? undefined : readContext();
  return context?.endpoints.join() || "127.0.0.1";
}

function parseEndpoint(endpoint: string): string {
  const [, host, port = PORT_DEFAULT] = ENDPOINT.exec(endpoint.trim()) ?? [];
  if (host && Number(port) <= PORT_MAX) {
    return `${host}:${port}`;
  }

  const advice = endpoint.includes("http://")
    ? "nodes always use TLS; leave out `http://`"
    : "expected HOST:PORT";
  throw new RangeError(`endpoint "${endpoint}": ${advice}`);
}

/**
 * Returns the token from the first source that exists. If that source is damaged, this throws
 * instead of trying the next source, whose token might have different rights.
 */
export function findToken(tokenOption: string | undefined): Token {
  const token = readFirstToken(tokenOption);

  // `SCHED_TRUST` replaces the fingerprint in the token.
  const cluster = process.env.SCHED_TRUST?.trim().toLowerCase() ?? token.cluster;
  if (!/^[a-z2-7]{26}$/.test(cluster)) {
    throw new CredentialsError("SCHED_TRUST: expected 26 characters from a to z and 2 to 7");
  }

  return { cluster, text: token.text.replace(token.cluster, cluster) };
}

/** Tries the option, the environment, the saved login and the cluster key, in this order. */
function readFirstToken(tokenOption: string | undefined): Token {
  if (tokenOption !== undefined) {
    return parseToken("token", tokenOption);
  }

  const { SCHED_TOKEN, SCHED_TOKEN_FILE, SCHED_DATA_DIR } = process.env;
  if (SCHED_TOKEN !== undefined) {
    return parseToken("SCHED_TOKEN", SCHED_TOKEN);
  }
  if (SCHED_TOKEN_FILE !== undefined) {
    const text = readFile(SCHED_TOKEN_FILE, { isPrivate: false });
    if (text === undefined) {
      throw new CredentialsError(`${SCHED_TOKEN_FILE}: does not exist`);
    }
    return parseToken(SCHED_TOKEN_FILE, text);
  }

  const context = readContext();
  if (context) {
    return context.token;
  }

  const nodeKeyPath = SCHED_DATA_DIR && join(SCHED_DATA_DIR, "keys/cluster.key");
  const userKeyPath = userFile("XDG_STATE_HOME", ".local/state", "cluster.key");
  for (const path of [nodeKeyPath, userKeyPath]) {
    const token = path ? readAdminToken(path) : undefined;
    if (token) {
      return token;
    }
  }

  throw new CredentialsError(
    "no credentials found; " +
      "start `schednode dev`, run `schedcli login`, or set SCHED_TOKEN or SCHED_TOKEN_FILE",
  );
}

/** Parses a token. `source` says in the error message where the token came from. */
function parseToken(source: string, input: string): Token {
  const [text, cluster] = TOKEN.exec(input.trim().toLowerCase()) ?? [];
  if (text && cluster) {
    return { cluster, text };
  }

  throw new CredentialsError(
    `${source}: this is not a token; ` +
      "expected sched_FINGERPRINT_ID_SECRET; was it copied completely?",
  );
}

/**
 * Derives the admin token from the cluster key in the file `path`. Returns `undefined` if the file
 * does not exist.
 */
export function readAdminToken(path: string): Token | undefined {
  const pem = readFile(path);
  if (pem === undefined) {
    return undefined;
  }

  try {
    const privateKey = createPrivateKey(pem).export({ format: "jwk" });
    const scalar = Buffer.from(privateKey.d!, "base64url");

    // The HKDF label "admin token" is prefixed with its length, as an 8-byte integer.
    const label = "\0\0\0\0\0\0\0\x0badmin token";
    const secretBytes = hkdfSync("sha256", scalar, "sched cluster key 1", label, 32);
    const secret = base32(new Uint8Array(secretBytes));

    const cluster = fingerprintOf(parseCertificates(pem)[0]!);
    return { cluster, text: `sched_${cluster}_0_${secret}` };
  } catch {
    throw new CredentialsError(
      `${path}: is not a cluster key; ` +
        "expected a private key and its certificate, as from `schednode key`",
    );
  }
}

/** Parses a PEM string, and returns its certificates in DER. */
export function parseCertificates(text: string): Buffer[] {
  const blocks = text.matchAll(/-----BEGIN CERTIFICATE-----([^-]*)-----END/g);
  return Array.from(blocks, ([, base64]) => Buffer.from(base64!, "base64"));
}

export function fingerprintOf(certificate: Buffer): string {
  const hash = createHash("sha256").update(certificate).digest();
  return base32(hash.subarray(0, 16));
}

function base32(bytes: Uint8Array): string {
  const bits = Array.from(bytes, (byte) => byte.toString(2).padStart(8, "0")).join("");

  // Each five bits become one digit. The last group is filled up with zeros.
  return bits.replace(/.{1,5}/g, (group) => {
    const value = parseInt(group.padEnd(5, "0"), 2);
    return BASE32_DIGITS.charAt(value);
  });
}

/** Returns the node addresses and the token that `schedcli login` saved as the current context. */
function readContext(): { endpoints: string[]; token: Token } | undefined {
  const path = userFile("XDG_CONFIG_HOME", ".config", "contexts.toml");
  if (!path) {
    return undefined;
  }

  const values = parseContexts(path, readFile(path) ?? "");
  const contextName = values.get("current")?.[0];
  if (contextName === undefined) {
    return undefined;
  }

  const tokenText = values.get(`${contextName}.token`)?.[0];
  if (tokenText === undefined) {
    throw new CredentialsError(
      `${path}: there is no context "${contextName}"; run \`schedcli login\` again`,
    );
  }

  const endpoints = values.get(`${contextName}.endpoints`) ?? [];
  return { endpoints, token: parseToken(path, tokenText) };
}

/**
 * Parses the subset of TOML that `schedcli login` writes, and skips comments. Returns a map from
 * `KEY` or `CONTEXT.KEY` to the key's string values.
 */
function parseContexts(path: string, file: string): Map<string, string[]> {
  // A statement is white space, a comment, the header of a context, or an assignment of a string or
  // of a list of strings.
  const quoted = String.raw`"[^"\\\n]*"|'[^'\n]*'`;
  const header = String.raw`\[contexts(?:\.([\w-]+|${quoted}))?\]`;
  const assignment = String.raw`(\w+) *= *(${quoted}|\[(?:${quoted}|[\s,])*\])`;
  const statement = new RegExp(String.raw`\s+|#.*|${header}|${assignment}`, "gy");

  const values = new Map<string, string[]>();
  let keyPrefix = "";
  let parsedLength = 0;
  for (const [source, context, key, value] of file.matchAll(statement)) {
    if (context) {
      keyPrefix = `${unquote(context)}.`;
    }
    if (value) {
      const strings = value.match(new RegExp(quoted, "g")) ?? [];
      values.set(keyPrefix + key, strings.map(unquote));
    }
    parsedLength += source.length;
  }

  // The sticky pattern stops at the first text that is not a statement.
  if (parsedLength < file.length) {
    const lineNumber = file.slice(0, parsedLength).split("\n").length;
    throw new CredentialsError(
      `${path}: line ${lineNumber} is not as \`schedcli login\` writes it`,
    );
  }
  return values;
}

function unquote(text: string): string {
  return text.replace(/^["']|["']$/g, "");
}

/**
 * Returns the path of a file in an XDG base directory. The environment variable named by `variable`
 * is ignored if it holds a relative path, as the XDG specification requires.
 */
function userFile(variable: string, belowHome: string, name: string): string | undefined {
  const configuredBase = process.env[variable] ?? "";
  const defaultBase = join(process.env.HOME ?? "", belowHome);

  const base = [configuredBase, defaultBase].find(isAbsolute);
  return base ? join(base, "sched", name) : undefined;
}

/**
 * Reads a file with credentials. Returns `undefined` if it does not exist. With `isPrivate`, it
 * throws if other users have access to the file.
 */
function readFile(path: string, { isPrivate } = { isPrivate: true }): string | undefined {
  let file: number | undefined;
  try {
    // Use `O_NONBLOCK`, because opening a named pipe that has no writer would block.
    file = openSync(path, constants.O_RDONLY | constants.O_NONBLOCK);

    const status = fstatSync(file);
    if (!status.isFile() || status.size > FILE_BYTES_MAX) {
      throw new Error(`expected a file of at most ${FILE_BYTES_MAX / 1024} KiB`);
    }
    if (isPrivate && process.geteuid) {
      checkPrivate(status, process.geteuid());
    }

    return readFileSync(file, "utf8");
  } catch (error) {
    if ((error as NodeJS.ErrnoException).code === "ENOENT") {
      return undefined;
    }
    throw new CredentialsError(`${path}: ${(error as Error).message}`);
  } finally {
    if (file !== undefined) {
      closeSync(file);
    }
  }
}

/**
 * Throws if other users have access to a file. As an exception, a file that root owns may be
 * readable by its group, because mounted secrets have these permissions.
 */
function checkPrivate({ uid, mode }: Stats, user: number): void {
  if (user !== 0 && uid !== 0 && uid !== user) {
    throw new Error(`belongs to user ${uid}, but this process runs as user ${user}`);
  }

  const forbiddenBits = uid === 0 ? 0o037 : 0o077;
  if ((mode & forbiddenBits) !== 0) {
    throw new Error("other users have access to it; run `chmod 600` on it");
  }
}
