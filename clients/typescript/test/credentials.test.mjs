import assert from "node:assert/strict";
import { chmodSync, mkdirSync, readFileSync, writeFileSync } from "node:fs";
import { dirname, join } from "node:path";
import { test } from "node:test";
import { findEndpoints, findToken } from "../dist/cluster/credentials.js";
import { CLUSTER, REPOSITORY, setEnv, temporaryFolder, token } from "./support.mjs";

const CONTEXTS = ".config/sched/contexts.toml";

/** Returns a function that writes private files for a user without credentials. */
function createUser(t) {
  setEnv(t, { HOME: temporaryFolder(t), XDG_STATE_HOME: "relative", XDG_CONFIG_HOME: "relative" });
  return (name, text) => {
    const path = join(process.env.HOME, name);
    mkdirSync(dirname(path), { recursive: true });
    writeFileSync(path, text, { mode: 0o600 });
    return path;
  };
}

test("the first source of a token counts, even if it is damaged", (t) => {
  const write = createUser(t);
  assert.throws(findToken, /no credentials found/);

  write(
    ".local/state/sched/cluster.key",
    readFileSync(join(REPOSITORY, "trust/tests/trust/cluster.key")),
  );
  process.env.SCHED_DATA_DIR = join(process.env.HOME, "data");
  assert.equal(
    findToken().text,
    `sched_${CLUSTER}_0_tna2g7whcggpdvgdr7fac25prk23zz5ro7fglvxr5ncc4xpulywa`,
  );

  write("data/keys/cluster.key", "");
  assert.throws(findToken, /is not a cluster key/);

  const context = (name, id) =>
    `[contexts.${name}]\nendpoints = [\n"node${id}", '[::1]:1',\n]\n` +
    `token = "${token(id)}" # mine\n`;
  write(CONTEXTS, `current = "a.b"\n${context('"a.b"', 1)}${context("c", 2)}`);
  assert.deepEqual([findToken().text, findEndpoints()], [token(1), ["node1:7400", "[::1]:1"]]);

  process.env.SCHED_TOKEN_FILE = write("token", `${token(3)}\n`);
  assert.deepEqual([findToken().text, findEndpoints()], [token(3), ["127.0.0.1:7400"]]);

  process.env.SCHED_TOKEN = "";
  assert.throws(findToken, /SCHED_TOKEN: this is not a token/);

  process.env.SCHED_TRUST = "B".repeat(26);
  assert.equal(findToken(token(4)).text, token(4, "b".repeat(26)));
});

test("a damaged or public file is refused, and the message has no secret", (t) => {
  const write = createUser(t);

  for (const [text, expected] of [
    ["current = 'a'", /there is no context "a"/],
    [`current = 'a'\n[contexts.a]\ntoken = '${token(1)}x'`, /this is not a token/],
    [`current = 'a'\n[contexts.a]\ntoken = ${token(1)}`, /line 3/],
    ["#".repeat(300_000), /at most 256 KiB/],
  ]) {
    write(CONTEXTS, text);
    assert.throws(
      findToken,
      ({ message }) => expected.test(message) && !message.includes("aaaaaaaa"),
    );
  }

  chmodSync(write(CONTEXTS, ""), 0o644);
  assert.throws(findToken, /chmod 600/);
});

test("endpoints are completed or refused", (t) => {
  setEnv(t, { SCHED_ENDPOINT: "a, https://b:1/,[::1]" });
  assert.deepEqual(findEndpoints(), ["a:7400", "b:1", "[::1]:7400"]);

  for (const wrong of ["", [], "a:b", "a:70000", "user@a", "a/v1"])
    assert.throws(() => findEndpoints(wrong), /expected HOST:PORT/);
  assert.throws(() => findEndpoints("http://a"), /always use TLS/);
});
