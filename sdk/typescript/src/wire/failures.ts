import { ConcordatError, type Details, FAILURES, type FailureKind, messageOf } from "./errors.js";
import { type HoldMode, SECOND_CALL_ADVICE } from "./second-call.js";

/** The failures that a retry may cure, by their word in the header Concordat-Receipts. `other` has no word there. */
export const CONFLICTS = {
  "lock-timeout": "a branch waited longer than its lock timeout",
  deadlock: "a branch had a deadlock",
  serialization: "a branch had a serialization failure",
  "lost-hold": "a service has lost its hold on the transaction's earlier calls, as after a restart or its maxTimeout",
  other: "the transaction had a conflict",
};
export type ConflictKind = keyof typeof CONFLICTS;

export const isConflictKind = (word: string): word is ConflictKind => Object.hasOwn(CONFLICTS, word);

/** Collects the failures of one request. All parts that work for the request share it, so none needs to know the request. */
export class Failures {
  /** The one that takes precedence. */
  failure?: ConcordatError<FailureKind>;
  /** Its first conflict, or a lock timeout if it had one. */
  conflict?: ConflictKind;
  /** Where it has failed, if that was in a database. */
  participant?: string;
  /** A database or service could not take part. That is no failure of the run: only the report depends on it. */
  unavailable = false;
  /** The first reason of `forbidSuccess`. */
  veto?: string;
  #ofNestedFunction?: ConcordatError;

  constructor(
    private readonly id: string,
    readonly holdMode: HoldMode,
  ) {}

  /** Records a failure unless the request has one that takes precedence, and returns it. */
  fail(kind: FailureKind, message: string, details: Details = {}): ConcordatError {
    const text = details.cause ? `${message}: ${messageOf(details.cause)}` : message;
    const failure = new ConcordatError(kind, text, { ...details, id: this.id });
    if (!this.failure || FAILURES.indexOf(kind) > FAILURES.indexOf(this.failure.kind)) this.failure = failure;
    return failure;
  }

  failConflict(kind: ConflictKind, cause?: unknown): ConcordatError {
    if (!this.conflict || kind === "lock-timeout") this.conflict = kind;
    return this.fail("conflict", CONFLICTS[kind], { cause });
  }

  failSecondCall(participant: string, detail?: string, advice = SECOND_CALL_ADVICE[this.holdMode]): ConcordatError {
    const message = `second call to participant ${participant}: this transaction has used that database already, in a separate database transaction; ${advice}`;
    return this.fail("second-call", detail ? `${message} (${detail.trim()})` : message, { participant });
  }

  /** Forbids the commit, because the outer function may catch the error and return. */
  failNestedFunction(cause: unknown): void {
    if (this.failure) return;
    this.#ofNestedFunction = this.fail("rollback-only", "the function of a nested transaction failed", { cause });
  }

  /** Returns the failure that takes precedence over the error that has ended a run. A nested function's adds nothing. */
  overriding(error: unknown): ConcordatError<FailureKind> | undefined {
    const isOwnError = this.failure === this.#ofNestedFunction && error !== this.failure;
    return isOwnError ? undefined : this.failure;
  }

  /**
   * Throws if the request has failed. It omits the database's error for a conflict: a handler that retries its local
   * transaction after a serialization failure would otherwise never stop.
   */
  refuseLaterWork(): void {
    const { failure, id } = this;
    if (!failure) return;
    if (failure.kind !== "conflict" || !failure.cause) throw failure;

    const message =
      "an earlier conflict has failed this run; let this error propagate, so that the caller can retry the whole transaction";
    throw new ConcordatError("conflict", message, { id });
  }

  failSessionLock(): ConcordatError {
    return this.fail(
      "rollback-only",
      "this session lock would be released before the global commit, and so protect nothing; use a row lock (SELECT … FOR UPDATE). " +
        "In PostgreSQL, you can also send the lock and the unlock as statements of their own",
    );
  }

  /** Turns a later success into `rollback-only`. If the application fails by itself, its own error is more useful. */
  forbidSuccess(reason: string): void {
    this.veto ??= reason;
  }
}
