// The concurrency limits of a client's transaction names (L18). All times are in milliseconds.
//
// A run that finds a connection pool exhausted is rolled back and retried, which adds load to a system that already has
// too much. Once that happens, the client limits the number of concurrent runs with that name, so that the excess waits
// before it takes any locks. See docs/design/libraries/caller.md for the reasons behind each adjustment of the limit.

import { isEnclosed } from "../support/storage.js";
import { race, within } from "../support/time.js";
import { ConcordatError } from "../wire/errors.js";

/** The name that all submitted transactions share. */
export const SUBMITTED = "(submitted)";
/** Submitted transactions use no pool that could report exhaustion, so their limit is finite from the start. */
const SUBMITTED_LIMIT = 256;

const MIN_LIMIT = 4;
/** The increase for each commit while the resource is congested. */
const PROBE_INCREMENT = 0.05;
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
/** How long the limit grows slowly after a decrease. */
const CONGESTED_FOR = 5000;
/** The limit grows if no run ends for this long. */
const STALL_TIMEOUT = 1000;
/** The time without waiting runs after which the warning is repeated. */
const WARNING_GAP = 60_000;
/** A longer wait for a leader, or a later failure, suggests overload. */
const LONG_WAIT = 2000;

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
  #quietUntil = 0;

  /** Resolves to a permit. Rejects with `overloaded` after `maxWait`, or with the signal's reason. */
  async acquire(name: string, { id, leaderWait, maxWait, signal }: AcquireOptions): Promise<Permit> {
    const limit = this.#limits.get(name) ?? new Limit(name);
    this.#limits.set(name, limit);

    // The runs that arrived during an outage must not all begin at once.
    if (leaderWait > LONG_WAIT) limit.decrease(MIN_LIMIT, "the cluster had no responsive leader");

    // A transaction inside another one must not wait, because the outer one holds locks, and perhaps the last permit.
    const permit = { limit, grantedAt: 0 };
    if (limit.hasRoom || isEnclosed()) {
      limit.grant(permit);
      return permit;
    }

    this.#warnIfStarting(limit);
    const granted = new Promise<void>((resolve) => limit.waiting.set(permit, resolve));
    const stallCheck = setInterval(() => limit.growIfStalled(), STALL_TIMEOUT);
    try {
      await within(maxWait, signal, (signal) => race(granted, signal));
      return permit;
    } catch {
      this.release(permit);
      signal?.throwIfAborted();
      const message =
        "the transaction was not started, because its concurrency limit was reached; try again later. " +
        `The exhausted resource: ${limit.resource}`;
      throw new ConcordatError("overloaded", message, { id });
    } finally {
      clearInterval(stallCheck);
    }
  }

  #warnIfStarting({ name, resource }: Limit): void {
    if (performance.now() > this.#quietUntil) {
      process.emitWarning(
        `limiting the concurrency of the transaction ${name}, because a resource was exhausted: ${resource}; see ` +
          "docs/operate/runbook.md#overload",
        "ConcordatWarning",
      );
    }
    this.#quietUntil = performance.now() + WARNING_GAP;
  }

  /** Adjusts the limit to the result of the permit's run, and lets waiting runs begin. */
  release(permit: Permit): void {
    const { limit } = permit;
    if (limit.waiting.delete(permit)) return;

    limit.adjust(permit, performance.now());
    limit.running--;
    limit.grantWaiting();
    if (limit.running === 0) this.#limits.delete(limit.name);
  }
}

/** The state of one transaction name. */
class Limit {
  running = 0;
  /** The function that resumes each waiting run, oldest first. */
  readonly waiting = new Map<Permit, () => void>();
  /** Describes the exhaustion behind the last decrease. */
  resource = "the connections to the cluster";

  readonly #initial: number;
  #value: number;
  /** Counted up to WINDOW. */
  #commits = 0;
  /** The average duration of the runs that committed. */
  #average = 0;
  /** The lowest average so far. */
  #baseline = Number.POSITIVE_INFINITY;
  #fastUntil = 0;
  #congestedUntil = 0;
  #stallsAt = 0;

  constructor(readonly name: string) {
    this.#initial = name === SUBMITTED ? SUBMITTED_LIMIT : Number.POSITIVE_INFINITY;
    this.#value = this.#initial;
  }

  get hasRoom(): boolean {
    return this.running + 1 <= this.#value;
  }

  grant(permit: Permit): void {
    this.running++;
    permit.grantedAt = performance.now();
  }

  grantWaiting(): void {
    for (const [permit, resume] of this.waiting) {
      if (!this.hasRoom) return;
      this.waiting.delete(permit);
      this.grant(permit);
      resume();
    }
  }

  /** Changes the limit at the end of the permit's run, which still counts as running. */
  adjust(permit: Permit, now: number): void {
    this.#stallsAt = now + STALL_TIMEOUT;

    // A baseline that is measured from now on would include the queuing.
    if (permit.exhausted && !Number.isFinite(this.#baseline)) this.#baseline = ASSUMED_BASELINE;

    const took = now - permit.grantedAt;
    if (permit.committed) {
      this.#recordCommit(took, now);
    } else if (Number.isFinite(this.#value) && took > LONG_WAIT) {
      permit.exhausted ??= this.resource; // the overload continues, but now causes timeouts
    }

    // A full pool would have been reported again by now, but an overloaded cluster only gets slower.
    const congestionIsOver = now > this.#congestedUntil && this.name !== SUBMITTED;
    const commitsAreFast = now < this.#fastUntil;
    if (permit.exhausted) {
      // Fast commits show that the other runs are not queuing for this resource. It may be the pool of a single tenant.
      if (!commitsAreFast) this.decrease(Math.min(this.#value, this.running) - 1, permit.exhausted);
    } else if (this.#value >= this.#initial) {
      if (commitsAreFast && this.waiting.size > 0) this.#value++;
    } else if (commitsAreFast || congestionIsOver) {
      this.#value++;
    } else if (permit.committed) {
      this.#value += PROBE_INCREMENT;
    }
  }

  decrease(to: number, resource: string): void {
    this.#value = Math.max(MIN_LIMIT, to);
    this.#congestedUntil = performance.now() + CONGESTED_FOR;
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

  /**
   * Admits more runs if those in progress are stuck. They may be waiting for a hung service, or for something that a
   * waiting caller holds.
   */
  growIfStalled(): void {
    if (performance.now() < this.#stallsAt) return;
    this.#stallsAt = performance.now() + STALL_TIMEOUT;
    // Submitted transactions may be stalled by the handshakes of their own new connections.
    this.#value += this.name === SUBMITTED ? MIN_LIMIT : this.#value;
    this.grantWaiting();
  }
}
