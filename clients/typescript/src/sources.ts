// Finds the code that decides which steps a job takes, so that a change of it is a new version.
//
// That is each file which mentions steps, in the packages that define jobs. The files are searched
// on disk, because imports can be lazy or go through aliases. Other files are left out, because
// settings may differ between the machines of one release.

import { type Dirent, existsSync, readdirSync, readFileSync } from "node:fs";
import { dirname, join, sep } from "node:path";
import { fileURLToPath } from "node:url";

/** The path or URL in a line of a stack trace. */
const FRAME_LOCATION = /(?:\(|at )((?:file:\/\/|\/|[A-Za-z]:\\).*?):\d+:\d+\)?$/;

const SOURCE_NAME = /\.[cm]?[jt]sx?$/;

/** Maximum number of folders that are searched. A script may lie in a home folder. */
const FOLDERS_MAX = 5000;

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

/** @internal Returns the sorted texts that mention steps, in the packages of these files. */
export function readSourcesWithSteps(files: string[]): string[] {
  const sources = [];

  // The loop also visits the folders that it adds.
  const folders = new Set(files.map(findPackage));
  for (const folder of folders) {
    for (const entry of listFolder(folder)) {
      const path = join(folder, entry.name);
      if (entry.isDirectory() && folders.size < FOLDERS_MAX) {
        folders.add(path);
      } else if (entry.isFile() && SOURCE_NAME.test(entry.name)) {
        sources.push(...readIfItMentionsSteps(path));
      }
    }
  }
  return sources.sort();
}

/** Returns the nearest folder with a `package.json`, or else the file's own folder. */
function findPackage(file: string): string {
  for (let folder = dirname(file); folder !== dirname(folder); folder = dirname(folder)) {
    if (existsSync(join(folder, "package.json"))) {
      return folder;
    }
  }
  return dirname(file);
}

/** Lists a folder without libraries and hidden files, in an order that machines agree on. */
function listFolder(folder: string): Dirent[] {
  try {
    const entries = readdirSync(folder, { withFileTypes: true });
    const own = entries.filter(({ name }) => !name.startsWith(".") && name !== "node_modules");
    return own.sort((a, b) => (a.name < b.name ? -1 : 1));
  } catch {
    return [];
  }
}

function readIfItMentionsSteps(file: string): string[] {
  try {
    const source = readFileSync(file, "utf8");
    return /\bsteps\b/i.test(source) ? [source] : [];
  } catch {
    return [];
  }
}
