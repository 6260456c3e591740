// Certificates and answers that a real node does not give on demand.

import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync, writeFileSync } from "node:fs";
import { createServer } from "node:https";
import { join } from "node:path";
import { test } from "node:test";
import { App, Untrusted } from "sched-client";
import { fingerprintOf, parseCertificates } from "../dist/cluster/credentials.js";
import { Transport } from "../dist/cluster/transport.js";
import { now } from "../dist/duration.js";
import { CLUSTER, REPOSITORY, setEnv, temporaryFolder, token } from "./support.mjs";

/**
 * A node's key and certificates: `node` of CLUSTER, `successor` of a key that has replaced it,
 * `company` of an expired authority.
 */
const readKeys = (name) =>
  readFileSync(join(REPOSITORY, `clients/python/tests/keys/${name}.pem`), "utf8");

async function startServer(t, { keys = "node", trust = keys, answer = () => ({}) } = {}) {
  const pem = readKeys(keys);
  const calls = [];

  const server = createServer({ key: pem, cert: pem }, (request, response) => {
    if (request.headers.authorization)
      calls.push({ ...request.headers, port: request.socket.remotePort });
    if (request.url === "/trust")
      return response.end(readKeys(trust).replace(/.*?END CERTIFICATE-----/s, ""));

    const { leader = "", ...body } = answer(request);
    response
      .writeHead(body.status ?? 200, { "content-type": "application/json", "sched-leader": leader })
      .end(JSON.stringify(body));
  });

  server.keepAliveTimeout = 0;
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close().closeAllConnections());

  return {
    address: `127.0.0.1:${server.address().port}`,
    cluster: fingerprintOf(parseCertificates(pem)[1]),
    calls,
  };
}

const connect = (servers, options) =>
  new App("shop", {
    endpoints: servers.map(({ address }) => address),
    token: token(7),
    ...options,
  });

test("only the fingerprint counts, also with a replaced key or expired authority", async (t) => {
  for (const [keys, cluster] of [["node"], ["company"], ["successor"], ["successor", CLUSTER]]) {
    const server = await startServer(t, { keys });
    const own = token(7, cluster ?? server.cluster);
    await connect([server], { token: own }).request("GET", "/status");
    assert.equal(server.calls[0].authorization, `Bearer ${own}`);
  }
});

test("a foreign server gets no token, even if the environment turns checks off", async (t) => {
  setEnv(t, { NODE_TLS_REJECT_UNAUTHORIZED: "0" });
  const stranger = await startServer(t, { keys: "company" });
  const impostor = await startServer(t, { keys: "company", trust: "node" });

  await assert.rejects(connect([stranger]).request("GET", "/status"), Untrusted);
  await assert.rejects(
    connect([impostor], { deadline: 500 }).request("GET", "/status"),
    /^Unreachable: .*127\.0\.0\.1/,
  );

  await connect([stranger, impostor, await startServer(t)]).request("GET", "/status");
  assert.deepEqual([stranger.calls, impostor.calls], [[], []]);
});

test("calls go to the leader if its address was given, and share a connection", async (t) => {
  const leader = await startServer(t);
  const follower = await startServer(t, { answer: () => ({ leader: leader.address }) });

  for (const app of [connect([follower]), connect([follower, leader])]) {
    for (let call = 0; call < 3; call++) await app.request("GET", "/status");
  }

  assert.deepEqual([follower.calls.length, leader.calls.length], [4, 2]);
  assert.equal(leader.calls[0].port, leader.calls[1].port);
});

test("a new token in the file is noticed", async (t) => {
  setEnv(t, { SCHED_TOKEN_FILE: join(temporaryFolder(t), "token") });
  const answer = ({ headers }) =>
    headers.authorization.endsWith(token(1)) ? { status: 401, detail: "revoked" } : {};
  const app = connect([await startServer(t, { answer })], { token: undefined });

  writeFileSync(process.env.SCHED_TOKEN_FILE, token(1));
  await assert.rejects(app.request("GET", "/status"), /^Refused: revoked/);

  writeFileSync(process.env.SCHED_TOKEN_FILE, token(2));
  await app.request("GET", "/status");
});

test("a batch is repeated with its key, and a refusal names the accepted calls", async (t) => {
  const denied = { status: 403, detail: "denied" };
  const answers = [{ status: 503 }, { runs: ["1:1", "1:2"] }, denied];
  const server = await startServer(t, { answer: () => answers.shift() });
  const job = connect([server]).declare("send");

  const error = await job.enqueueMany(Array(3).fill("x".repeat(500_000))).catch((error) => error);
  assert.deepEqual(
    [error.name, ...error.handles.map((handle) => handle.id)],
    ["PartlyEnqueued", "1:1", "1:2"],
  );

  assert.ok(server.calls.every((call) => call["content-length"] < 2 ** 20));
  assert.match(server.calls[0]["idempotency-key"], /^once-\d+-[\da-f]{32}$/);
  assert.equal(server.calls[0]["idempotency-key"], server.calls[1]["idempotency-key"]);
});

test("after a stall, a client stays with its node", async (t) => {
  const stalls = [0, 3000];
  const answer = () => (
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, stalls.shift() ?? 0),
    {}
  );
  const [leader, follower] = [await startServer(t, { answer }), await startServer(t)];
  const app = connect([leader, follower]);

  for (let call = 0; call < 3; call++) await app.request("GET", "/status");
  assert.deepEqual([leader.calls.length, follower.calls.length], [3, 0]);
});

test("the calls of a burst share sockets, instead of opening one each", async (t) => {
  const server = await startServer(t);
  const app = connect([server], { deadline: "2m" });
  await Promise.all(Array.from({ length: 128 }, () => app.request("GET", "/status")));
  assert.ok(new Set(server.calls.map(({ port }) => port)).size < 64);
});

test("a call whose deadline passes before it gets a socket is not sent", async (t) => {
  const server = await startServer(t);
  const transport = new Transport({
    endpoints: server.address,
    token: token(7),
    deadlineMs: 60_000,
  });
  const request = { method: "GET", path: "/status" };
  await transport.send(request, 60_000);

  // The call gets its socket only after this function has yielded.
  const until = now() + 50;
  const late = transport.send(request, 60_000, until);
  while (now() < until);

  await assert.rejects(late, /no socket became free in time/);
  assert.equal(server.calls.length, 1);
});

test("a small call overtakes the large calls that wait for their turn", async (t) => {
  const server = await startServer(t);
  const app = connect([server], { deadline: "1m" });

  const large = Array.from({ length: 64 }, () =>
    app.request("POST", "/calls", ["x".repeat(128 * 1024)]),
  );
  await Promise.all([...large, app.request("POST", "/calls", [])]);

  const place = server.calls.findIndex((call) => call["content-length"] === "2");
  assert.ok(place >= 0 && place < 48, `it came after ${place} large calls`);
});

test("errors name the variables that chose the nodes and the namespace", async (t) => {
  setEnv(t, { SCHED_ENDPOINT: "127.0.0.1:1", SCHED_NAMESPACE: "shop" });
  const enqueue = (app) => app.declare("send").enqueue();

  const app = connect([], { endpoints: undefined, deadline: 200 });
  await assert.rejects(enqueue(app), /SCHED_ENDPOINT has not answered within/);
  await assert.rejects(enqueue(app), /not sent: .*SCHED_ENDPOINT/);
  await assert.rejects(
    enqueue(connect([{ address: "127.0.0.1:2" }], { deadline: 200 })),
    /the cluster has not answered/,
  );

  const server = await startServer(t, { answer: () => ({ status: 404, detail: "no job" }) });
  await assert.rejects(enqueue(connect([server])), /no job; SCHED_NAMESPACE is shop$/);
  await assert.rejects(enqueue(connect([server], { namespace: "other" })), /no job$/);
});
