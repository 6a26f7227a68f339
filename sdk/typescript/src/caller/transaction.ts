// The option and result types of a transaction, and the interface to the coordinator that decides its outcome.
//
// A "run" is one execution of the transaction function. After a conflict such as a deadlock, the run is rolled back and
// the function is called again.

import type { IsolationLevel } from "../branch/isolation.js";
import type { Cluster } from "../cluster/client.js";
import type { Request } from "../request/request.js";
import type { ConcordatError } from "../wire/errors.js";
import type { Report } from "./report.js";

export interface CallOptions {
  /**
   * The total time limit, including all retries, in ms. Defaults to 30000 or `timeout` + 5000, whichever is greater.
   * With more than the default, a transaction also waits through an outage of the cluster, instead of failing after 5 s.
   */
  deadline?: number;
  /**
   * Cancels the transaction. Once the commit has been requested, aborting only stops the wait, and the outcome may be
   * unknown.
   */
  signal?: AbortSignal;
}

export interface SubmitOptions extends CallOptions {
  /**
   * An idempotency key: at most one transaction with this id commits, for as long as the cluster remembers the id (one
   * hour by default). Use 1 to 48 characters from `[A-Za-z0-9._-]`. If the client's permissions specify an id prefix,
   * the id must start with it. The id can be reused if the function throws, but not once the cluster has logged an
   * abort for it.
   */
  id?: string;
  /**
   * The time limit for each run, which also bounds how long a crashed caller can hold locks: 1 to 60000 ms, 10000 by
   * default. For `submit`, this is the time limit for voting instead: 50 to 60000 ms, 5000 by default.
   */
  timeout?: number;
  /** The transaction's name in `concordat tx list`, the statistics and the console. */
  name?: string;
}

export interface TransactionOptions extends SubmitOptions {
  /**
   * How often the function may run again after a conflict. The default is 0, because a retry repeats the side effects
   * of the function and of the handlers that it calls. With `Infinity`, only the deadline limits the retries.
   */
  maxRetries?: number;
  /**
   * The transaction's name in the console and in traces. Defaults to the function's name, or else the file and line of
   * the call.
   *
   * The name also affects lock waits. For 10 s after a run that may be retried has ended with a deadlock or a lock
   * timeout, such runs with the same name or function wait only briefly for locks.
   *
   * Under overload, transactions with the same name also share a concurrency limit.
   */
  name?: string;
  /**
   * Lets the function call a service several times and read its own writes. Each service then keeps its database
   * transaction and connection open until the run ends, and must have a `serviceName`. Concurrent calls are sent one at
   * a time.
   */
  hold?: boolean;
  /**
   * The isolation level in the caller's own databases. By default, the first statement in each database determines it.
   *
   * "serializable" makes the transaction serializable across all its databases, relative to other transactions at that
   * level. Every route that the transaction calls must declare that level too. Serializable transactions conflict and
   * retry more often, and their reads can be trusted only after the commit. They need `hold` to continue after a failed
   * call, or to use the same database in two calls.
   *
   * At this level, using `addBranch`, independent work or a read replica causes a `rollback-only` error. The same error
   * occurs if a nested transaction requests "serializable" when the outer one has a weaker level. See
   * docs/guides/isolation.md for the exact guarantees.
   */
  isolation?: IsolationLevel;
  /**
   * Set this to false to stop the function's own reads from waiting for undecided transactions, if it locks the rows
   * that decide its writes. A nested transaction keeps the setting of the one that it joins.
   */
  readWaits?: boolean;
  /**
   * Lets a run that used only one wrapped pool commit directly in that database, without a prepare and without the
   * cluster. This is about twice as fast. It does not apply if the run made a call, added a payload, is serializable or
   * has an `id`. `Result.onePhase` reports whether it applied.
   *
   * The cluster neither checks nor records a one-phase commit, which has these consequences:
   *
   * - The transaction is missing from `Client.get`, the console and the list of lost commits.
   * - If the response to the commit is lost, the error is `unknown-outcome` with the reason ONE_PHASE. No callback
   *   runs, and you must check the data to learn the outcome.
   * - After a database failover, a former primary that is still running will accept the commit.
   *
   * The option is ignored in nested transactions and in test mode.
   */
  onePhaseCommit?: boolean;
}

/** The argument passed to a transaction function. `signal` aborts if the run times out or is cancelled. */
export interface Run {
  id: string;
  signal: AbortSignal;
}

export interface Result {
  id: string;
  /** Whether the run committed without the cluster; see the `onePhaseCommit` option. False if the run only read. */
  onePhase: boolean;
  /**
   * The participants that have not applied the commit yet. They will apply it eventually, but until then, reads from
   * them may not see the transaction's writes.
   */
  pending: string[];
  /** The results returned for payloads, keyed by participant. Results that are not JSON are base64-encoded strings. */
  results: Record<string, unknown>;
}

export interface Outcome extends Result {
  outcome: "COMMIT" | "ABORT" | "UNDECIDED";
  /** The reason for an abort. */
  reason?: { code?: string; participant?: string; message?: string };
}

export type Work<T> = (run: Run) => T | PromiseLike<T>;

export interface RunPlan extends TransactionOptions {
  /** The name used in reports. This is never the function's source text, which may contain SQL values. */
  label: string;
  /** True for `submit`, which runs no application function. */
  onlyPayloads: boolean;
}

/** Decides transactions' outcomes: the real cluster, or a fake in test mode. The signals abort at the deadline. */
export interface Coordinator {
  readonly role: "caller" | "test";
  /** Undefined in test mode. */
  readonly cluster?: Cluster;
  readonly forceRetry?: boolean;
  /** Waits until a run may start, with `outwait` even through an outage. Throws if a chosen id has been used. */
  begin(plan: RunPlan, signal: AbortSignal, outwait: boolean): Promise<Decision>;
  get(id: string, signal: AbortSignal): Promise<Outcome>;
}

/** Commits or rolls back one run. */
export interface Decision {
  readonly id: string;
  readonly run: string;
  /** Commits a prepared run, or returns the result of its one-phase commit. Throws Retry on a retryable failure. */
  commit(request: Request, report: Report): Promise<Result>;
  /** Resolves to true if it has replaced the request's failure, a lost session, with the cause. */
  rollBack(request: Request): Promise<boolean>;
  /** Reports a rollback that the cluster has not logged. Never rejects. */
  report?(report: Report): Promise<void>;
}

/** Thrown to tell the retry loop that the run was rolled back, and that a new run may succeed. */
export class Retry {
  constructor(readonly error: ConcordatError) {}
}
