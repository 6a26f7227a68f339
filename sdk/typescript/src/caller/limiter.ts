// The concurrency limits of a client's transaction names (L18). All times are in milliseconds.
//
// A run that finds a connection pool exhausted is rolled back and retried, which adds load to a system that already has
// too much. Once that happens, the client limits the number of concurrent runs with that name, so that the excess waits
// before it takes any locks. See docs/design/libraries/caller.md for the reasons behind each adjustment of the limit.

import { isEnclosed } from "../support/storage.js";
import { race } from "../support/time.js";
import { ConcordatError, named, namedText } from "../wire/errors.js";

/** The name that all submitted transactions share. */
export const SUBMITTED = "(submitted)";
/**
 * Submitted transactions use no pool that could report exhaustion, so their limit is finite from the start. It is
 * twice the number of branches that an agent runs at a time by default.
 */
const SUBMITTED_LIMIT = 32;
/** Each costs the cluster a TLS handshake, so their limit grows back slowly, in 34 s. */
const SUBMITTED_GROWTH_STEP = 7000;

const MIN_LIMIT = 4;
/** The number of commits in the moving average of their durations. */
const WINDOW = 8;
/** How far that average may exceed its baseline without counting as slow. */
const MIN_TOLERANCE = 250;
/** The same, for transactions that take long. */
const MAX_TOLERANCE = 500;
/** Used if a resource is exhausted before the baseline is known. */
const ASSUMED_BASELINE = 500;
/** How long fast commits count as evidence against congestion. */
const FAST_FOR = 2000;
/** n of these after a decrease, the limit has grown by 2ⁿ - 1. */
const GROWTH_STEP = 2000;
/** A longer wait for a leader leaves a backlog. */
const LONG_LEADER_WAIT = 2000;
const WARNING_INTERVAL = 60_000;

/** Allows one run to execute. The run records its result in the permit before releasing it. */
export interface Permit {
  readonly limit: Limit;
  grantedAt: number;
  committed?: boolean;
  /** Describes the resource that the run found exhausted, if any. */
  exhausted?: string;
}

interface AcquireOptions {
  id?: string;
  /** How long the run has waited for the leader. */
  leaderWait: number;
  maxWait: number;
  signal?: AbortSignal;
}

export class Limiter {
  /** Contains only the names that have a run in progress. */
  readonly #limits = new Map<string, Limit>();
  /** The runs that were not admitted, of all names. */
  #rejected = 0;
  #quietUntil = 0;

  /** Resolves to a permit. Rejects with `overloaded` after `maxWait`, or with the signal's reason. */
  async acquire(name: string, { id, leaderWait, maxWait, signal }: AcquireOptions): Promise<Permit> {
    const limit = this.#limits.getOrInsertComputed(name, () => new Limit(name));

    // The runs that arrived during an outage must not all begin at once.
    const now = performance.now();
    if (leaderWait > LONG_LEADER_WAIT) limit.decrease(MIN_LIMIT, "the cluster had no responsive leader", now);
    limit.grantWaiting(now); // the limit may have grown

    // A transaction inside another one must not wait, because the outer one holds locks, and perhaps the last permit.
    const permit = { limit, grantedAt: 0 };
    if (limit.hasRoom(now) || isEnclosed()) {
      limit.grant(permit, now);
      return permit;
    }

    this.#warnIfDue(limit, now);
    const granted = new Promise<void>((resolve) => limit.waiting.set(permit, resolve));

    // The limit grows even if no run arrives or ends.
    const growthCheck = setInterval(() => limit.grantWaiting(performance.now()), GROWTH_STEP);
    try {
      await race(granted, signal, maxWait);
      return permit;
    } catch {
      this.release(permit);
      signal?.throwIfAborted();

      this.#rejected++;
      const message = named(
        "overloaded",
        "the transaction was not started, because its concurrency limit was reached; try again later. " +
          `The cause: ${limit.resource}`,
      );
      throw new ConcordatError("overloaded", message, { id });
    } finally {
      clearInterval(growthCheck);
    }
  }

  #warnIfDue(limit: Limit, now: number): void {
    if (now < this.#quietUntil) return;

    this.#quietUntil = now + WARNING_INTERVAL;
    process.emitWarning(
      namedText(
        "overloaded",
        `limiting the concurrency of the transaction ${limit.name} to ${Math.floor(limit.value(now))} ` +
          `(this client has rejected ${this.#rejected} runs so far). The cause: ${limit.resource}; see ` +
          "docs/operate/runbook.md#overload",
      ),
      "ConcordatWarning",
    );
  }

  /** Adjusts the limit to the result of the permit's run, and lets waiting runs begin. */
  release(permit: Permit): void {
    const { limit } = permit;
    if (limit.waiting.delete(permit)) return;

    const now = performance.now();
    limit.adjust(permit, now);
    limit.running--;
    limit.grantWaiting(now);
    if (limit.running === 0) this.#limits.delete(limit.name);
  }
}

/** The state of one transaction name. */
class Limit {
  running = 0;
  /** The function that resumes each waiting run, oldest first. */
  readonly waiting = new Map<Permit, () => void>();
  /** Describes the exhaustion behind the last decrease. */
  resource = "too many submitted transactions were in progress";

  readonly #initial: number;
  /** The limit, without its growth since the last decrease. */
  #base: number;
  #decreasedAt = 0;
  /** Counted up to WINDOW. */
  #commits = 0;
  /** The average duration of the runs that committed. */
  #average = 0;
  /** The lowest average so far. */
  #baseline = Number.POSITIVE_INFINITY;
  #fastUntil = 0;

  constructor(readonly name: string) {
    this.#initial = name === SUBMITTED ? SUBMITTED_LIMIT : Number.POSITIVE_INFINITY;
    this.#base = this.#initial;
  }

  /**
   * Returns the limit. After a decrease, it grows back exponentially. That growth depends only on the time, so nothing
   * but a new exhaustion can keep the limit low.
   */
  value(now: number): number {
    if (this.#base >= this.#initial) return this.#base;

    const steps = (now - this.#decreasedAt) / (this.name === SUBMITTED ? SUBMITTED_GROWTH_STEP : GROWTH_STEP);
    return Math.min(this.#base + 2 ** steps - 1, this.#initial);
  }

  hasRoom(now: number): boolean {
    return this.running + 1 <= this.value(now);
  }

  grant(permit: Permit, now: number): void {
    this.running++;
    permit.grantedAt = now;
  }

  grantWaiting(now: number): void {
    for (const [permit, resume] of this.waiting) {
      if (!this.hasRoom(now)) return;
      this.waiting.delete(permit);
      this.grant(permit, now);
      resume();
    }
  }

  /** Changes the limit at the end of the permit's run, which still counts as running. */
  adjust(permit: Permit, now: number): void {
    // A baseline that is measured from now on would include the queuing.
    if (permit.exhausted && !Number.isFinite(this.#baseline)) this.#baseline = ASSUMED_BASELINE;
    if (permit.committed) this.#recordCommit(now - permit.grantedAt, now);

    // Fast commits show that the other runs are not queuing for an exhausted resource. It may be the pool of a single
    // tenant.
    const commitsAreFast = now < this.#fastUntil;
    if (permit.exhausted && !commitsAreFast) {
      this.decrease(Math.min(this.value(now), this.running) - 1, permit.exhausted, now);
    } else if (!permit.exhausted && commitsAreFast && this.waiting.size > 0) {
      this.#base++;
    }
  }

  decrease(to: number, resource: string, now: number): void {
    this.#base = Math.max(MIN_LIMIT, to);
    this.#decreasedAt = now;
    this.resource = resource;
  }

  /** Updates the moving average of the time that a successful run takes, and decides whether that is fast. */
  #recordCommit(took: number, now: number): void {
    this.#commits = Math.min(this.#commits + 1, WINDOW);
    this.#average += (took - this.#average) / this.#commits;
    if (this.#commits === WINDOW) this.#baseline = Math.min(this.#baseline, this.#average);

    const isFast = this.#average < this.#baseline + Math.min(Math.max(this.#baseline, MIN_TOLERANCE), MAX_TOLERANCE);
    this.#fastUntil = isFast ? now + FAST_FOR : now;
  }
}
