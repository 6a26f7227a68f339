import type { Waits } from "../wire/signing.js";

/** How long transactions use short waits after one with the same name may have deadlocked, in milliseconds. */
const SUSPICION_PERIOD = 10_000;

const between = (least: number, most: number) => least + Math.random() * (most - least);

/** What decides a run's waits. `age` is the time since the first run started. Times are in milliseconds. */
interface Circumstances {
  name: string;
  timeout: number;
  age: number;
  mayRetry: boolean;
  followsSlowStatement: boolean;
}

/**
 * Chooses the wait policy and the lock wait of a client's runs (L5).
 *
 * The cluster detects deadlocks, so most runs have no lock timeout in the database. Their lock wait only tells the
 * agents when they may end a wait that could be part of a deadlock. It has jitter, so that one side gives up first.
 *
 * On a contended row, deadlocks follow each other faster than they can be detected. After a run has lost one,
 * transactions with the same name therefore wait only about 10 ms for a while.
 */
export class LockWaits {
  /** The names of transactions suspected of deadlocking, with the timers that expire those entries. */
  readonly #deadlocking = new Map<string, NodeJS.Timeout>();

  choose({ name, timeout, age, mayRetry, followsSlowStatement }: Circumstances): { waits: Waits; lockWait: number } {
    if (!mayRetry) return { waits: "long", lockWait: between(0.25, 0.5) * timeout };

    // A statement that is slow for another reason than a lock would fail every short run.
    if (followsSlowStatement || !this.#deadlocking.has(name)) {
      return { waits: "limited", lockWait: Math.min(between(1000, 1500), timeout / 2) };
    }

    // An older transaction waits longer, and so wins in the end.
    return { waits: "short", lockWait: (10 + 0.003 * age) * between(0.5, 1.5) };
  }

  /** Records a run's deadlock or lock timeout. Short waits are no evidence, as they also expire under ordinary contention. */
  noteConflict(name: string, waits: Waits): void {
    if (waits !== "limited") return;
    clearTimeout(this.#deadlocking.get(name));
    this.#deadlocking.set(name, setTimeout(() => this.#deadlocking.delete(name), SUSPICION_PERIOD).unref());
  }
}
