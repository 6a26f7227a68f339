/** How long transactions with the same name use short lock timeouts after a suspected deadlock, in milliseconds. */
const SUSPICION_PERIOD = 10_000;

const between = (least: number, most: number) => least + Math.random() * (most - least);

export interface LockTimeout {
  ms: number;
  /** Call this if the run failed because it reached this lock timeout. */
  exceeded?(): void;
}

/**
 * Chooses how long a client's runs wait for locks (L5).
 *
 * The timeout must be long enough to get through the lock queue of a contended row. But it is also the only way to
 * break a deadlock across databases, which no single database can detect. Every timeout has jitter, so that one side of
 * a deadlock times out first and the other survives.
 *
 * A run that can be retried normally waits for about a second. If that wait times out, a deadlock is likely, and
 * transactions with the same name temporarily wait only about 10 ms. A run that cannot be retried waits much longer.
 */
export class LockTimeouts {
  /** The names of transactions suspected of deadlocking, with the timers that expire those entries. */
  readonly #deadlocking = new Map<string, NodeJS.Timeout>();

  /** `timeout` is the run's timeout, and `age` is the time since the first run started. Both are in milliseconds. */
  choose(run: { name: string; timeout: number; age: number; mayRetry: boolean }): LockTimeout {
    const { name, timeout, age, mayRetry } = run;
    if (!mayRetry) return { ms: between(0.25, 0.5) * timeout };

    // An older transaction waits longer, and so wins in the end.
    if (this.#deadlocking.has(name)) return { ms: (10 + 0.003 * age) * between(0.5, 1.5) };

    // Only a long timeout is evidence of a deadlock. Short timeouts also expire under ordinary contention.
    return { ms: Math.min(between(1000, 1500), timeout / 2), exceeded: () => this.#remember(name) };
  }

  #remember(name: string): void {
    clearTimeout(this.#deadlocking.get(name));
    this.#deadlocking.set(name, setTimeout(() => this.#deadlocking.delete(name), SUSPICION_PERIOD).unref());
  }
}
