// The package as users get it, and its documentation as printed.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { readdirSync, readFileSync, symlinkSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { promisify } from "node:util";
import { startNode } from "sched-client/testing";
import { REPOSITORY, temporaryFolder } from "./support.mjs";

const PACKAGE = join(REPOSITORY, "clients/typescript");

function readBlocks(file, language) {
  const blocks = readFileSync(join(REPOSITORY, file), "utf8").matchAll(/^```(\w+)\n(.*?)^```/gms);
  return [...blocks].filter((block) => block[1] === language).map((block) => block[2]);
}

test("the packed package", async (t) => {
  const [folder, archives] = [temporaryFolder(t), temporaryFolder(t)];
  const inherited = Object.entries(process.env).filter(([name]) => !/^(npm_|NODE_TEST|FORCE_COLOR)/.test(name));
  const env = { ...Object.fromEntries(inherited), npm_config_offline: "true" };
  const run = async (command) => (await promisify(execFile)("sh", ["-ec", command], { cwd: folder, env })).stdout.trim();
  const readme = (language) => readBlocks("clients/typescript/README.md", language);
  // Without a new build, because other tests are reading its files.
  const archive = join(archives, await run(`npm pack --silent --ignore-scripts --pack-destination "${archives}" "${PACKAGE}"`));

  await t.test("runs the first job of the README in ten lines and two commands, without a running node", async () => {
    const [[program], [commands]] = [readme("js"), readme("sh")];
    assert.ok(program.trim().split("\n").length <= 10 && commands.trim().split("\n").length <= 2);
    writeFileSync(join(folder, "hello.mjs"), program);
    assert.match(await run(commands.replace("sched-client", `"${archive}"`)), /^added 1 package.*\n3$/s);
    assert.deepEqual(readdirSync(join(folder, "node_modules/sched-client")).sort(), ["LICENSE", "README.md", "dist", "package.json"]);
  });

  for (const version of ["oldest", "newest"]) {
    await t.test(`works with import and require on the ${version} Node.js`, async () => {
      const program = `"${join(REPOSITORY, ".tools/node", version, "bin/node")}"`;
      // Node.js prints no warning. The worker reports a slow answer, which a busy machine can cause.
      const expected = /^((sched: worker \S+ has no contact .*\n)*sched: worker \S+ is connected, and serves hello; .*: hello.add\n)+3$/;
      assert.match(await run(`${program} hello.mjs 2>&1`), expected);
      const compare = `import("sched-client").then(({ GiveUp }) => console.log(GiveUp === require("sched-client").GiveUp))`;
      assert.equal(await run(`${program} -e 'require("sched-client/testing"); ${compare}'`), "true");
      // Each has its own OpenSSL.
      await run(`${program} "${PACKAGE}/test/connection.test.mjs"`);
    });
  }

  await t.test("has types that accept the README and the book, whose example runs", async () => {
    for (const name of ["zod", "@types", "@opentelemetry"])
      symlinkSync(join(PACKAGE, "node_modules", name), join(folder, "node_modules", name));
    writeFileSync(join(folder, "readme.mts"), readme("ts").join(""));
    writeFileSync(join(folder, "book.mts"), readBlocks("docs/tutorials/typescript.md", "ts").join(""));
    writeFileSync(join(folder, "required.cts"), 'import sched = require("sched-client"); new sched.App("shop");');
    await run(`"${PACKAGE}/node_modules/.bin/tsc" --strict --module node16 --lib es2023 readme.mts book.mts required.cts >&2`);
    const node = await startNode();
    t.after(node.stop);
    Object.assign(env, { SCHED_ENDPOINT: node.endpoint, SCHED_TOKEN: node.token });
    assert.equal(await run("node book.mjs"), "Reminded ann@example.org of 2031");
  });

  await t.test("runs the table for users of BullMQ", async () => {
    const rows = readFileSync(join(REPOSITORY, "docs/guides/bullmq.md"), "utf8").match(/^\|.*/gm).slice(2);
    const examples = rows.flatMap((row) => [...row.split("|")[2].matchAll(/`(.*?)`/g)].map(([, code]) => code.replace("throw ", "")));
    writeFileSync(join(folder, "table.mjs"), [...readBlocks("docs/guides/bullmq.md", "js"), ...examples].join(";\n"));
    await run("SCHED_NAMESPACE=moved node table.mjs");
    assert.ok(examples.length > 20);
  });

  await t.test("runs the tutorial", async () => {
    for (const code of readBlocks("docs/tutorials/typescript.md", "js")) writeFileSync(join(folder, code.match(/\w+\.mjs/)[0]), code);
    const commands = readBlocks("docs/tutorials/typescript.md", "sh")[1];
    assert.match(await run(`trap 'kill $!; wait' EXIT\n${commands}`), /^Welcomed ann@example.org$/m);
  });
});
