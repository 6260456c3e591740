// The README and the tutorial, as printed.

import assert from "node:assert/strict";
import { readdirSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { startNode } from "sched-client/testing";
import { pack, readBlocks, readme } from "./packed.mjs";

test("the packed package", async (t) => {
  const { archive, folder, env, run } = await pack(t);

  await t.test(
    "runs the first job of the README in ten lines and two commands, without a running node",
    async () => {
      const [[program], [commands]] = [readme("js"), readme("sh")];
      assert.ok(program.trim().split("\n").length <= 10 && commands.trim().split("\n").length <= 2);

      writeFileSync(join(folder, "hello.mjs"), program);
      assert.match(
        await run(commands.replace("sched-client", `"${archive}"`)),
        /^added 1 package.*\n3$/s,
      );

      assert.deepEqual(readdirSync(join(folder, "node_modules/sched-client")).sort(), [
        "LICENSE",
        "README.md",
        "dist",
        "package.json",
      ]);
    },
  );

  await t.test("runs the tutorial", async () => {
    const node = await startNode();
    t.after(node.stop);
    Object.assign(env, { SCHED_ENDPOINT: node.endpoint, SCHED_TOKEN: node.token });

    for (const code of readBlocks("docs/tutorials/typescript.md", "js"))
      writeFileSync(join(folder, code.match(/\w+\.mjs/)[0]), code);

    const commands = readBlocks("docs/tutorials/typescript.md", "sh")[1];
    assert.match(
      await run(`trap 'kill $!; wait' EXIT\n${commands}`),
      /^Welcomed ann@example.org$/m,
    );
  });
});
