// Counts the transactions that send the cluster no request (L14). The concurrency limit rejects some, and others succeed
// without the cluster. A report must not cost them a request, so the counts travel in the client's next report.

import { shortName } from "./report.js";

const MAX_COUNT = 2 ** 32 - 1;
const OTHER = "(other)";

/** Numbers of transactions by name. */
export class Counts {
  readonly #counts = new Map<string, number>();

  /** `maxEntries` includes the entry OTHER. */
  constructor(private readonly maxEntries: number) {}

  add(label: string, count = 1): void {
    const name = shortName(label);
    const hasPlace = this.#counts.has(name) || this.#counts.size < this.maxEntries - 1;
    const entry = hasPlace ? name : OTHER;
    this.#counts.set(entry, Math.min((this.#counts.get(entry) ?? 0) + count, MAX_COUNT));
  }

  /** Returns the entries for a report, if there are any, and forgets them. */
  take(): { name: string; count: number }[] | undefined {
    if (this.#counts.size === 0) return undefined;

    const entries = Array.from(this.#counts, ([name, count]) => ({ name, count }));
    this.#counts.clear();
    return entries;
  }
}

/** The counts that a client has not reported yet. */
export class Unreported {
  readonly rejections = new Counts(16);
  readonly successes = new Counts(100);

  /** Adds the counts to a report that is about to be sent, and forgets them. Without counts, it returns `report`. */
  moveInto(report?: object): object | undefined {
    const rejections = this.rejections.take();
    const successes = this.successes.take();
    return rejections || successes ? { ...report, rejections, successes } : report;
  }
}
