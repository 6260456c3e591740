import assert from "node:assert/strict";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";

export const REPOSITORY = fileURLToPath(new URL("../../..", import.meta.url));
/** Fingerprint of the cluster key in trust/tests. */
export const CLUSTER = "wauxr24dnml3ahn3yh3gcymy7q";

for (const name of Object.keys(process.env))
  if (name.startsWith("SCHED_")) delete process.env[name];

const programFolder = process.env.TARGET_DIR ?? join(REPOSITORY, "target/debug");
process.env.PATH = `${programFolder}:${process.env.PATH}`;

export const token = (id, cluster = CLUSTER) => `sched_${cluster}_${id}_${"a".repeat(52)}`;

export function temporaryFolder(t) {
  const folder = mkdtempSync(join(tmpdir(), "sched-test-"));
  t.after(() => rmSync(folder, { recursive: true }));
  return folder;
}

/** Sets variables until the test ends. */
export function setEnv(t, variables) {
  const before = process.env;
  process.env = { ...before, ...variables };
  t.after(() => (process.env = before));
}

export async function eventually(look) {
  for (const until = Date.now() + 30_000; Date.now() < until; await sleep(50))
    if (await look()) return;
  assert.fail(`not within 30 s: ${look}`);
}
