// Transactions that wait for a leader throughout an outage would pile up in the application, so they fail at once when
// the outage has outlasted any election. After a search has failed, the client keeps searching in the background. It
// thus notices the cluster's return, and never takes two elections for one outage. See rule L8 in
// docs/design/libraries/cluster.md.

import { setTimeout as delay } from "node:timers/promises";
import type { Status } from "./nodes.js";
import { TryError } from "./try.js";

/** How long no node must have reported a leader. */
const OUTAGE_AFTER = 5000;
/** The pause between background searches. */
const INTERVAL = 500;
/** How long a failed search counts, in case the process is suspended. */
const EVIDENCE = 3000;
/** How long the searches continue without a transaction. */
const IDLE = 60_000;

/** A series of searches that found no leader. Times are values of `performance.now()`. */
interface Outage {
  /** When the first search ended. */
  since: number;
  /** When the last search ended. */
  confirmed: number;
  /** When a transaction last asked about it. */
  needed: number;
  cause: string;
  /** A Status with a leader that has arrived since the first search ended. */
  late?: Status;
}

/** Follows a client's searches for a leader. */
export class OutageWatch {
  #outage?: Outage;

  /** @param search makes one search, whose result must reach `noteSearch` */
  constructor(private readonly search: () => Promise<unknown>) {}

  /**
   * Keeps a Status for the next search that finds none in time. A process that is short of CPU time may read every
   * answer too late, and must not take that for an outage.
   */
  noteStatus(status: Status): void {
    if (this.#outage) this.#outage.late = status;
  }

  get lateStatus(): Status | undefined {
    return this.#outage?.late;
  }

  noteSearch(error?: TryError): void {
    if (!error || error.permanent) {
      this.#outage = undefined;
      return;
    }

    const now = performance.now();
    if (!this.#outage || now - this.#outage.confirmed > EVIDENCE) {
      this.#outage = { since: now, confirmed: now, needed: now, cause: "" };
      void this.#searchDuring(this.#outage);
    }
    this.#outage.confirmed = now;
    this.#outage.cause = error.message;
  }

  /** Returns the error for a run that should not wait for a leader. */
  check(): TryError | undefined {
    const outage = this.#outage;
    if (!outage || outage.late) return undefined;

    outage.needed = performance.now();
    if (outage.confirmed - outage.since < OUTAGE_AFTER || outage.needed - outage.confirmed > EVIDENCE) return undefined;

    const message = `no run was started, because no node has reported a leader for 5 s or more: ${outage.cause}`;
    return new TryError(message, 0, { reason: "NO_LEADER" }, false);
  }

  async #searchDuring(outage: Outage): Promise<void> {
    for (;;) {
      await delay(INTERVAL, undefined, { ref: false }); // the searches must not keep the process alive
      if (this.#outage !== outage) return;
      if (performance.now() - outage.needed > IDLE) break;
      await this.search();
    }
    this.#outage = undefined;
  }
}
