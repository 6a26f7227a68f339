// The package versions that the adapters support. They are checked at run time rather than in package.json, because npm
// would otherwise refuse to install the library alongside an old package that the application never wraps.

import { readFileSync } from "node:fs";
import { join } from "node:path";
import { namedText } from "../wire/errors.js";

/** The supported range of each package: the minimum version (inclusive) and the maximum (exclusive). */
const SUPPORTED = {
  "@nestjs/core": ["10", "13"],
  "@prisma/client": ["7", "8"],
  "@prisma/orm-postgres": ["8", "9"],
  axios: ["1.9", "2"],
  express: ["4", "6"],
  fastify: ["5", "6"],
  knex: ["3", "4"],
  mysql2: ["3.12", "4"],
  pg: ["8.11", "9"],
  typeorm: ["0.3.20", "2"],
} as const;

type Package = keyof typeof SUPPORTED;

/**
 * Throws if a package's version is not supported. Pass `version` if the application's object exposes it; it defaults to
 * the installed version. In a bundle, no installed version can be found, so only the adapters' other checks apply.
 */
export function checkVersion(name: Package, version = installedVersion(name)): void {
  if (version === undefined) return;

  const [first, tooNew] = SUPPORTED[name];
  if (!isAtLeast(version, first) || isAtLeast(version, tooNew)) throw unsupportedVersion(name, version);
}

const isAtLeast = (version: string, other: string) => version.localeCompare(other, "en", { numeric: true }) >= 0;

/** Reports whether a package is known to have this version or a later one. */
export const hasVersion = (name: Package, version: string) => isAtLeast(installedVersion(name) ?? "0", version);

/** Returns the error for a package that has an unsupported version, or lacks an internal API that its adapter needs. */
export function unsupportedVersion(name: Package, version = installedVersion(name)): TypeError {
  const [first, tooNew] = SUPPORTED[name];
  return new TypeError(
    namedText(
      "unsupported-framework",
      `concordat cannot work with ${version ? `version ${version}` : "this version"} of ${name}; ` +
        `it supports >=${first} <${tooNew}, and its README names a tested version`,
    ),
  );
}

export const isInstalled = (name: Package) => installedVersion(name) !== undefined;

/** Reads package.json from disk, because some packages do not export it for `require`. */
function installedVersion(name: Package): string | undefined {
  for (const directory of module.paths ?? []) {
    try {
      return JSON.parse(readFileSync(join(directory, name, "package.json"), "utf8")).version;
    } catch {} // try the next directory
  }
  return undefined;
}
