// Counts the transactions that the concurrency limit has rejected (L14). A rejection must not cost the overloaded system
// a request, so the counts travel in the client's next report.

import { shortName } from "./report.js";

/** The last of them is OTHER. */
const MAX_ENTRIES = 16;
const OTHER = "(other)";

/** The counts that a client has not reported yet. */
export class Rejections {
  readonly #counts = new Map<string, number>();

  add(label: string): void {
    const name = shortName(label);
    const hasPlace = this.#counts.has(name) || this.#counts.size < MAX_ENTRIES - 1;
    const entry = hasPlace ? name : OTHER;
    this.#counts.set(entry, (this.#counts.get(entry) ?? 0) + 1);
  }

  /** Adds the counts to a report that is about to be sent, and forgets them. Without counts, it returns `report`. */
  moveInto(report?: object): object | undefined {
    if (this.#counts.size === 0) return report;

    const rejections = Array.from(this.#counts, ([name, count]) => ({ name, count }));
    this.#counts.clear();
    return { ...report, rejections };
  }
}
