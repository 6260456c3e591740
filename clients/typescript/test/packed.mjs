// The package as users get it.

import { execFile } from "node:child_process";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { promisify } from "node:util";
import { REPOSITORY, temporaryFolder } from "./support.mjs";

export const PACKAGE = join(REPOSITORY, "clients/typescript");

export function readBlocks(file, language) {
  const blocks = readFileSync(join(REPOSITORY, file), "utf8").matchAll(/^```(\w+)\n(.*?)^```/gms);
  return [...blocks].filter((block) => block[1] === language).map((block) => block[2]);
}

export const readme = (language) => readBlocks("clients/typescript/README.md", language);

/**
 * Packs the package. Returns its archive, an empty project, and a function that runs commands
 * there.
 */
export async function pack(t) {
  const folder = temporaryFolder(t);
  const archives = temporaryFolder(t);

  const inherited = Object.entries(process.env).filter(
    ([name]) => !/^(npm_|NODE_TEST|FORCE_COLOR)/.test(name),
  );
  const env = { ...Object.fromEntries(inherited), npm_config_offline: "true" };
  const run = async (command) =>
    (await promisify(execFile)("sh", ["-ec", command], { cwd: folder, env })).stdout.trim();

  // Without a new build, because other tests are reading its files.
  const name = await run(
    `npm pack --silent --ignore-scripts --pack-destination "${archives}" "${PACKAGE}"`,
  );
  return { archive: join(archives, name), folder, env, run };
}
