/** For how long a lock timeout shortens the waits of transactions with the same name, in ms. */
const MEMORY = 10_000;

const between = (least: number, most: number) => least + Math.random() * (most - least);

export interface LockTimeout {
  ms: number;
  /** Reports that the run has ended because this time was exceeded. */
  exceeded?(): void;
}

/**
 * Chooses how long the runs of a client wait for a lock.
 *
 * A run must wait in the database's queue, or it never gets a popular row. But no database sees a deadlock across two
 * databases, and only a timeout ends one. All timeouts have jitter, so that one side of a deadlock survives.
 */
export class LockTimeouts {
  /** The names of the transactions that probably deadlock, each with the timer that forgets it. */
  readonly #deadlocking = new Map<string, NodeJS.Timeout>();

  /** timeout is that of the run, and age the time since the transaction's first run, both in ms. */
  choose(run: { name: string; timeout: number; age: number; mayRetry: boolean }): LockTimeout {
    const { name, timeout, age, mayRetry } = run;
    if (!mayRetry) return { ms: between(0.25, 0.5) * timeout };

    // An older transaction waits longer, and so wins in the end.
    if (this.#deadlocking.has(name)) return { ms: (10 + 0.003 * age) * between(0.5, 1.5) };

    // Only a long wait is evidence of a deadlock. Short ones also fail in an ordinary queue.
    return { ms: Math.min(between(1000, 1500), timeout / 2), exceeded: () => this.#remember(name) };
  }

  #remember(name: string): void {
    clearTimeout(this.#deadlocking.get(name));
    this.#deadlocking.set(name, setTimeout(() => this.#deadlocking.delete(name), MEMORY).unref());
  }
}
