/**
 * What went wrong. Except after `already-committed` and `unknown-outcome`, the run is rolled back. After
 * `missing-receipt` and `rollback-only`, work that took no part in it may have been committed alone.
 *
 * - `conflict`: a lock timeout, a deadlock, a serialization failure, a lost hold, or a run that the cluster has
 *   refused, as after a database's failover. No retry is left.
 * - `second-call`: an earlier call of the run has used that database. For one service, give the transaction the option
 *   `hold`. For two, or a service and the caller, declare both independent.
 * - `missing-receipt`: a call succeeded without receipts, so the service may have committed its work alone.
 * - `rollback-only`: something else forbids the commit. The message says what.
 * - `timeout`: the run took longer than its timeout.
 * - `aborted`: the cluster has logged ABORT, for example because a participant rejected its payload.
 * - `already-committed`: another call has committed the chosen id.
 * - `unknown-outcome`: the transaction commits or rolls back completely, and `Client.get` tells which. With a
 *   `reason` that starts with HEURISTIC it may be done in part, and an operator must check the data. With the
 *   reason ONE_PHASE, the answer to a one-phase commit was lost: the cluster has no record, so only the data tell.
 * - `no-transaction`: the work needs a run, and has none or one that has ended.
 * - `cluster`: the cluster has refused the call, or could not be reached.
 */
export type ErrorKind =
  FailureKind | "timeout" | "aborted" | "already-committed" | "unknown-outcome" | "no-transaction" | "cluster";

/** Why a run cannot commit. A later kind takes precedence over an earlier one. */
export const FAILURES = ["conflict", "second-call", "missing-receipt", "rollback-only"] as const;
export type FailureKind = (typeof FAILURES)[number];

export interface Details {
  id?: string;
  reason?: string;
  participant?: string;
  cause?: unknown;
}

/**
 * An error of this library. An ORM may wrap it, but `Client.transaction` throws it unwrapped.
 *
 * The cause and remedy of each message are in
 * https://github.com/concordat-tx/concordat/blob/main/docs/reference/errors.md.
 */
export class ConcordatError<Kind extends ErrorKind = ErrorKind> extends Error {
  override readonly name = "ConcordatError";
  readonly kind: Kind;
  /** The id of the transaction, if there is one. */
  readonly id?: string;
  /** The cluster's code for an abort, such as CONDITION, or for an error, such as PERMISSION_DENIED. */
  readonly reason?: string;
  /** The participant that caused an abort or the cluster's refusal, or got a second call. */
  readonly participant?: string;

  /** `instanceof` also recognizes the errors of another copy of this library. */
  static override [Symbol.hasInstance](value: unknown): boolean {
    return value instanceof Error && value.name === "ConcordatError";
  }

  constructor(kind: Kind, message: string, details: Details = {}) {
    super(message, details.cause === undefined ? undefined : { cause: details.cause });
    this.kind = kind;
    this.id = details.id;
    this.reason = details.reason;
    this.participant = details.participant;
  }
}

export function messageOf(error: unknown): string {
  return error instanceof Error ? error.message || String((error as NodeJS.ErrnoException).code) : String(error);
}

/** Ends every error that a background job can get. */
export const JOB_ADVICE =
  "For a background job, use afterCommit() or a job queue in the database, because the request's rows are not visible before the commit; " +
  "only the queue survives a crash (see docs/guides/job-queues.md). Use outside() only for work that needs none of those rows and may commit alone";
