// The installed package, its types, and the rest of its documentation.
//
// Tier: ci.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { readFileSync, symlinkSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { startNode } from "sched-client/testing";
import { pack, PACKAGE, readBlocks, readme } from "./packed.mjs";
import { REPOSITORY } from "./support.mjs";

test("the types accept right calls and refuse wrong ones", () => {
  execFileSync(join(PACKAGE, "node_modules/.bin/tsc"), ["-p", join(PACKAGE, "test")], {
    stdio: ["ignore", process.stderr, "inherit"],
  });
});

test("the installed package", async (t) => {
  const { archive, folder, env, run } = await pack(t);
  await run(`npm install --silent "${archive}"`);
  writeFileSync(join(folder, "hello.mjs"), readme("js")[0]);

  await t.test("works with import and require", async () => {
    // Node.js prints no warning. The worker reports a slow answer, which a busy machine can cause.
    const noContact = /sched: worker \S+ has no contact .*\n/;
    const connected = /sched: worker \S+ is connected, and serves hello; .*: hello.add\n/;
    const expected = new RegExp(`^((${noContact.source})*${connected.source})+3$`);
    assert.match(await run("node hello.mjs 2>&1"), expected);

    const compare = `import("sched-client").then(({ GiveUp }) =>
      console.log(GiveUp === require("sched-client").GiveUp))`;
    assert.equal(await run(`node -e 'require("sched-client/testing"); ${compare}'`), "true");
  });

  await t.test("has types that accept the README and the book, whose example runs", async () => {
    for (const name of ["zod", "@types", "@opentelemetry"])
      symlinkSync(join(PACKAGE, "node_modules", name), join(folder, "node_modules", name));
    writeFileSync(join(folder, "readme.mts"), readme("ts").join(""));
    writeFileSync(
      join(folder, "book.mts"),
      readBlocks("docs/tutorials/typescript.md", "ts").join(""),
    );
    writeFileSync(
      join(folder, "required.cts"),
      'import sched = require("sched-client"); new sched.App("shop");',
    );

    const tsc = `"${PACKAGE}/node_modules/.bin/tsc" --strict --module nodenext --lib es2024`;
    await run(`${tsc} readme.mts book.mts required.cts >&2`);

    const node = await startNode();
    t.after(node.stop);
    Object.assign(env, { SCHED_ENDPOINT: node.endpoint, SCHED_TOKEN: node.token });
    assert.equal(await run("node book.mjs"), "Reminded ann@example.org of 2031");
  });

  await t.test("runs the table for users of BullMQ", async () => {
    const rows = readFileSync(join(REPOSITORY, "docs/guides/bullmq-rewrite.md"), "utf8")
      .match(/^\|.*/gm)
      .slice(2);
    const examples = rows.flatMap((row) =>
      [...row.split("|")[2].matchAll(/`(.*?)`/g)].map(([, code]) => code.replace("throw ", "")),
    );

    writeFileSync(
      join(folder, "table.mjs"),
      [...readBlocks("docs/guides/bullmq-rewrite.md", "js"), ...examples].join(";\n"),
    );
    await run("SCHED_NAMESPACE=moved node table.mjs");
    assert.ok(examples.length > 20);
  });
});
