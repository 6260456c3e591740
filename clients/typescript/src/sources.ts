// Finds the code that decides which steps a job takes, so that a change of it is a new version.
//
// That is each file which mentions steps, among those that define jobs and all that they import by
// relative paths. Other files are left out, because settings may differ between the machines of one
// release.

import { readFileSync } from "node:fs";
import { dirname, resolve, sep } from "node:path";
import { fileURLToPath } from "node:url";

/** The path or URL in a line of a stack trace. */
const FRAME_LOCATION = /(?:\(|at )((?:file:\/\/|\/|[A-Za-z]:\\).*?):\d+:\d+\)?$/;

/** The relative path in an `import`, an `export … from` or a `require`. */
const RELATIVE_IMPORT = /\b(?:from|import|require)\s*\(?\s*["'](\.\.?(?:\/[^"']*)?)["']/g;

/** What an import may leave out of a path. */
const SUFFIXES = ["", ".js", ".ts", "/index.js", "/index.ts"];

/** @internal Returns the file of the nearest caller outside of this library, if it is known. */
export function findCallingFile(): string | undefined {
  const files = [];
  for (const line of new Error().stack?.split("\n") ?? []) {
    const location = FRAME_LOCATION.exec(line)?.[1];
    if (location) {
      files.push(location.startsWith("file:") ? fileURLToPath(location) : location);
    }
  }

  // The first frame is this function. A bundle has both the library and the application.
  const [ownFile = ""] = files;
  return files.find((file) => !file.startsWith(dirname(ownFile) + sep)) ?? files[0];
}

/** @internal Returns the sorted texts that mention steps, in these files and their imports. */
export function readSourcesWithSteps(files: string[]): string[] {
  const sources = [];

  // The loop also visits the files that it adds.
  const found = new Set(files);
  for (const file of found) {
    const source = readSource(file) ?? "";
    if (/\bsteps\b/i.test(source)) {
      sources.push(source);
    }

    for (const [, path] of source.matchAll(RELATIVE_IMPORT)) {
      const imported = resolveImport(resolve(dirname(file), path!));
      if (imported) {
        found.add(imported);
      }
    }
  }
  return sources.sort();
}

/** Returns the file that an import of this path means, if there is one. */
function resolveImport(path: string): string | undefined {
  // TypeScript imports a file by the name that it has after its compilation.
  const uncompiled = path.replace(/\.([cm]?)js$/, ".$1ts");

  const candidates = [...SUFFIXES.map((suffix) => path + suffix), uncompiled];
  return candidates.find((candidate) => readSource(candidate) !== undefined);
}

function readSource(file: string): string | undefined {
  try {
    return readFileSync(file, "utf8");
  } catch {
    return undefined;
  }
}
