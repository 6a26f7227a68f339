// The options and results of a transaction, and what decides it.

import type { IsolationLevel } from "../branch/isolation.js";
import type { Request } from "../request/request.js";
import type { ConcordatError } from "../wire/errors.js";
import type { Report } from "./report.js";

export interface CallOptions {
  /** The time for all runs and tries, in ms. The default is 30000, or 5000 more than the timeout. */
  deadline?: number;
  /** Cancels the transaction. Once its commit is sent, it only ends the waiting, and the outcome may be unknown. */
  signal?: AbortSignal;
}

export interface SubmitOptions extends CallOptions {
  /**
   * An idempotency key: the transaction commits at most once, for as long as the cluster remembers the id
   * (an hour by default). 1 to 48 of `[A-Za-z0-9._-]`, starting with the prefix of the client's grant. An abort that
   * the cluster has logged uses up the id; an error of the function does not.
   */
  id?: string;
  /**
   * Limits each run, and with it how long a caller that dies can keep locks: 1 to 60000 ms, 10000 by default.
   * For `submit` it limits the time for voting: 50 to 60000 ms, 5000 by default.
   */
  timeout?: number;
}

export interface TransactionOptions extends SubmitOptions {
  /** How often the function may run again, for any reason; 0 means one run. By default only the deadline limits it. */
  maxRetries?: number;
  /**
   * Names the transaction in the console and in traces. The default is the name of the function, or else the file and
   * line of this call. After a lock timeout, transactions with the same name or function wait only briefly for locks
   * for 10 s, because they probably deadlock.
   */
  name?: string;
  /**
   * Lets the function call a service several times, and read its writes. Each service then keeps one database
   * transaction and its connection until the end, and needs a `serviceName`. Parallel calls run one after the other.
   */
  hold?: boolean;
  /**
   * The isolation level in the caller's own databases. By default, the first statement in each fixes it.
   *
   * "serializable" makes the transaction serializable across all its databases, together with all others that ask for
   * it. Every route that it calls must declare that level too.
   * Such a transaction has more conflicts, which are retried, and what the function has read is
   * valid only once the transaction has succeeded. To go on after a failed call, or to call one database twice, it needs
   * `hold`. `addBranch`, independent work and read replicas fail with `rollback-only`, and so does a nested transaction
   * that asks for this level in a weaker one. docs/guides/isolation.md says what holds.
   */
  isolation?: IsolationLevel;
  /**
   * Lets a run that has used only one wrapped pool commit there directly, without a prepare and without the cluster. That
   * is about twice as fast. It does not apply to a run that has started a call, has a payload, is serializable, or has
   * the option `id`; those commit as always. `Result.onePhase` tells which way a run has committed.
   *
   * Such a run is a local transaction, and gives up what the cluster's record provides:
   *
   * - `Client.get`, the console and the list of lost commits omit it.
   * - If the answer to its commit is lost, the error is `unknown-outcome` with the reason ONE_PHASE, and only the data tell
   *   the outcome. No callback runs then.
   * - A former primary that still runs accepts it.
   *
   * In a nested transaction and in test mode, the option has no effect.
   */
  onePhaseCommit?: boolean;
}

/** What the function of a transaction gets. The signal aborts at the timeout and when the transaction is cancelled. */
export interface Run {
  id: string;
  signal: AbortSignal;
}

export interface Result {
  id: string;
  /** The run has committed without the cluster: see the option `onePhaseCommit`. It is false for one that only read. */
  onePhase: boolean;
  /** The participants that have not applied the commit yet, so that a read there may not see it. They will apply it. */
  pending: string[];
  /** The result of each payload that returned one, by participant. One that is not JSON is a string in base64. */
  results: Record<string, unknown>;
}

export interface Outcome extends Result {
  outcome: "COMMIT" | "ABORT" | "UNDECIDED";
  /** Why it was aborted. */
  reason?: { code?: string; participant?: string; message?: string };
}

export type Work<T> = (run: Run) => T | PromiseLike<T>;

export interface RunPlan extends TransactionOptions {
  /** The name in reports. Never the source text of a function, which may contain SQL values. */
  label: string;
  /** It comes from `submit`, which has no function of the application. */
  onlyPayloads: boolean;
}

/** What decides transactions: the cluster, or its stand-in in test mode. Signals abort at the deadline. */
export interface Coordinator {
  readonly role: "caller" | "test";
  readonly forceRetry?: boolean;
  /** Waits until a run may start. It throws if the chosen id is used up. */
  begin(plan: RunPlan, signal: AbortSignal): Promise<Decision>;
  get(id: string, signal: AbortSignal): Promise<Outcome>;
}

/** The two ways to end one run. */
export interface Decision {
  readonly id: string;
  /** Commits a prepared run, or reports its one-phase commit. It throws Retry if it has failed but another may succeed. */
  commit(request: Request, report: Report): Promise<Result>;
  rollBack(request: Request): Promise<void>;
  /** Tells the cluster of a rollback that it has not logged. It never rejects. */
  report?(report: Report): Promise<void>;
}

/** The error of a run that is rolled back, and after which another run may succeed. */
export class Retry {
  constructor(readonly error: ConcordatError) {}
}
