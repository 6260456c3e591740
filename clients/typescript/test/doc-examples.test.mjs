// The examples in the doc comments. Each must compile, run, and print what the comments after its
// `console.log` statements say.
//
// An example with imports runs as printed. Any other gets the imports and an `app`, which has a
// fake queue unless the example needs a cluster.
//
// Tier: ci, with postgresql.

import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import {
  chownSync,
  existsSync,
  mkdirSync,
  mkdtempSync,
  readdirSync,
  readFileSync,
  rmSync,
  symlinkSync,
  writeFileSync,
} from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";
import { promisify } from "node:util";
import { startNode } from "sched-client/testing";
import ts from "typescript";
import { PACKAGE } from "./packed.mjs";
import { eventually, REPOSITORY, temporaryFolder } from "./support.mjs";

const run = promisify(execFile);

/** The names that must have an example. */
const MAIN_NAMES = [
  ...["App", "App.job", "App.declare", "Worker", "Context", "Outbox"],
  ...["Job.enqueue", "Job.enqueueMany", "Job.prepare", "Job.find", "Job.handle", "Call.schedule"],
  ...["Handle", "Steps.run", "Steps.sleep", "Steps.wait", "Steps.gather"],
  ...["runJob", "fakeQueue", "startNode"],
];

/** The compiler drops the imports that an example does not use. */
const PRELUDE = `
  import { Pool } from "pg";
  import { App, GiveUp } from "sched-client";
  import { fakeQueue, runJob } from "sched-client/testing";
  import { z } from "zod";

  const app = new App("shop");
`;

/** Id of the user `nobody`. */
const NOBODY = 65534;

test("the examples in the doc comments compile, and print what they say", async (t) => {
  const examples = readExamples();
  const names = examples.map(({ name }) => name);
  const namesWithoutExample = MAIN_NAMES.filter((name) => !names.includes(name));
  assert.deepEqual(namesWithoutExample, []);

  const folder = createProject(t);
  const programs = compile(folder, examples);

  const node = await startNode();
  t.after(node.stop);
  const env = {
    PATH: process.env.PATH,
    SCHED_ENDPOINT: node.endpoint,
    SCHED_TOKEN: node.token,
    ...(await startPostgresql(t)),
  };

  for (const [index, { name, code }] of examples.entries()) {
    await t.test(`the example of ${name}`, async () => {
      const { stdout } = await run(process.execPath, [programs[index]], { env, timeout: 60_000 });

      const comments = code.matchAll(/console\.log\(.*; \/\/ (.*)/g);
      const expectedLines = Array.from(comments, ([, line]) => `${line}\n`);
      assert.equal(stdout, expectedLines.join(""));
    });
  }
});

/** Returns the code of each `@example` in the sources, with the name that it documents. */
function readExamples() {
  const examples = [];

  function visit(node) {
    const tags = node.jsDoc?.flatMap((comment) => comment.tags ?? []) ?? [];
    for (const tag of tags.filter(({ tagName }) => tagName.text === "example")) {
      const name = [node.parent.name?.text, node.name.text].filter(Boolean).join(".");
      const block = /^```ts\n(.*)\n```$/s.exec(tag.comment);
      assert.ok(block, `the example of ${name} is not one block of TypeScript`);
      examples.push({ name, code: block[1] });
    }
    node.forEachChild(visit);
  }

  const files = readdirSync(join(PACKAGE, "src"), { recursive: true });
  for (const file of files.filter((file) => file.endsWith(".ts") && file !== "openapi.ts")) {
    const text = readFileSync(join(PACKAGE, "src", file), "utf8");
    const setParentNodes = true;
    visit(ts.createSourceFile(file, text, ts.ScriptTarget.Latest, setParentNodes));
  }

  return examples;
}

/** Returns a folder in which programs can import this package and those that examples use. */
function createProject(t) {
  const folder = temporaryFolder(t);
  const modules = join(folder, "node_modules");
  mkdirSync(modules);

  symlinkSync(PACKAGE, join(modules, "sched-client"));
  for (const name of ["@types", "pg", "zod"]) {
    symlinkSync(join(PACKAGE, "node_modules", name), join(modules, name));
  }
  return folder;
}

/** Checks the types of the examples, and returns the path of a program for each. */
function compile(folder, examples) {
  const sources = examples.map(({ name, code }, index) => {
    const source = join(folder, `${index}-${name}.mts`);
    writeFileSync(source, toProgram(code));
    return source;
  });

  const program = ts.createProgram(sources, {
    strict: true,
    skipLibCheck: true,
    module: ts.ModuleKind.Node16,
    typeRoots: [join(folder, "node_modules/@types")],
  });
  const errors = ts.getPreEmitDiagnostics(program);
  assert.equal(ts.formatDiagnostics(errors, ts.createCompilerHost({})), "");

  program.emit();
  return sources.map((source) => source.replace(/\.mts$/, ".mjs"));
}

function toProgram(code) {
  if (code.startsWith("import ")) {
    return code;
  }

  const needsCluster = /\bapp\.(work|request)\b/.test(code);
  return needsCluster ? `${PRELUDE}\n${code}` : `${PRELUDE}\nfakeQueue(app);\n${code}`;
}

/** Starts an empty database until the test ends, and returns the variables that name it. */
async function startPostgresql(t) {
  const programs = findPostgresql();
  const folder = mkdtempSync(join(tmpdir(), "sched-postgresql-"));
  const options = { cwd: folder };

  // PostgreSQL refuses to run as root.
  if (process.getuid() === 0) {
    chownSync(folder, NOBODY, NOBODY);
    options.uid = NOBODY;
    options.gid = NOBODY;
  }

  await run(join(programs, "initdb"), ["-U", "postgres", "--no-sync", "data"], options);

  // The server listens only on a socket in the folder.
  const flags = ["-D", "data", "-k", folder, "-h", "", "-F"];
  const server = spawn(join(programs, "postgres"), flags, { ...options, stdio: "ignore" });
  const exited = once(server, "exit");
  t.after(async () => {
    server.kill("SIGQUIT");
    await exited;
    rmSync(folder, { recursive: true });
  });

  const checkReady = () => run(join(programs, "pg_isready"), ["-h", folder, "-U", "postgres"]);
  await eventually(() => checkReady().catch(() => false));
  return { PGHOST: folder, PGUSER: "postgres" };
}

/** Returns the folder with the programs of PostgreSQL, from Debian or from `scripts/setup.sh`. */
function findPostgresql() {
  const debianFolder = "/usr/lib/postgresql";
  const versions = existsSync(debianFolder) ? readdirSync(debianFolder) : [];

  const folders = versions.map((version) => join(debianFolder, version, "bin"));
  const debianPrograms = folders.find((folder) => existsSync(join(folder, "initdb")));
  return debianPrograms ?? join(REPOSITORY, ".tools/conda/postgresql/bin");
}
