// Records what one test request shows, for the report of `concordat survey` (L13).

import { appendFileSync } from "node:fs";
import { dirname, sep } from "node:path";
import { fileURLToPath } from "node:url";
import type { Problem } from "./errors.js";

const LIBRARY = dirname(__dirname) + sep;
const MIDDLEWARE = `${LIBRARY}request${sep}survey.`;

export class Survey {
  /** The line of the latest statement. A refusal that happens later, in the library's queue, has no other. */
  #latestSite = "";

  constructor(
    private readonly file: string,
    private readonly id: string,
  ) {}

  /** Returns the line that is using a pool or a connection, or `fallback` if the stack does not show it. */
  locate(fallback = ""): string {
    this.#latestSite = site() || fallback;
    return this.#latestSite;
  }

  /** An `objection` is a problem that fails the request only if it reports success. */
  note(event: "refusal" | "objection", { message }: Problem): void {
    this.record(event, { message, site: site() || this.#latestSite });
  }

  record(event: string, fields: object): void {
    // Test processes share the file, so a record must be a single write.
    appendFileSync(this.file, `${JSON.stringify({ request: this.id, event, ...fields })}\n`);
  }
}

/** Returns the innermost line of the application's own code, or "". */
export function site(): string {
  const limit = Error.stackTraceLimit;
  Error.stackTraceLimit = 200;
  const { stack = "" } = new Error();
  Error.stackTraceLimit = limit;

  for (const frame of stack.split("\n")) {
    const [, location, line] = /^\s*at (?:async )?(?:[^(]* \()?(.*):(\d+):\d+\)?$/.exec(frame) ?? [];
    if (!location || location.startsWith("node:")) continue;

    const file = location.startsWith("file:") ? fileURLToPath(location) : location;
    if (file.startsWith(MIDDLEWARE)) break;
    if (!file.startsWith(LIBRARY) && !file.includes("node_modules")) return `${file}:${line}`;
  }
  return "";
}
