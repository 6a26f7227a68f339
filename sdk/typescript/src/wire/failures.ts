// Remembers why a request can no longer commit. Throwing an error is not enough, because the application or its ORM may
// catch the error and carry on. Each failure is therefore also recorded here, and checked before further work and
// before the prepare. Permanent failures take precedence over conflicts, so that a hopeless transaction is not retried.

import { ConcordatError, type Details, FAILURES, type FailureKind, messageOf, named, type Problem } from "./errors.js";
import { type HoldMode, SECOND_CALL_ADVICE } from "./second-call.js";
import type { Survey } from "./survey.js";

/** Messages for the retryable failures, keyed by their name in the Concordat-Receipts header. `other` is never sent. */
export const CONFLICTS = {
  "lock-timeout": named("lock-timeout", "a branch waited too long for a lock"),
  deadlock: named("deadlock", "a branch was involved in a deadlock"),
  serialization: named("serialization-failure", "a branch had a serialization failure"),
  "lost-hold": named(
    "hold-lost",
    "a service lost its hold on the transaction's earlier calls, for example because it restarted or reached its " +
      "maxTimeout",
  ),
  exhausted: named("pool-exhausted", "a resource was exhausted"),
  "connection-lost": named("connection-lost", "a branch was lost with its connection"),
  interrupted: named("database-interrupted", "a database was briefly unavailable"),
  other: named("conflict", "the transaction had a conflict"),
};
export type ConflictKind = keyof typeof CONFLICTS;

export const isConflictKind = (word: string): word is ConflictKind => Object.hasOwn(CONFLICTS, word);

/** Reports whether a run has lost a conflict over a lock, which decides the wait policy of later runs. */
export const isLockConflict = (kind?: ConflictKind): boolean => kind === "lock-timeout" || kind === "deadlock";

/** The name of a lock timeout that an error handler may have hidden. */
export const SLOW_STATEMENT = "slow-statement";

/** A statement that the database rejected as invalid. Its branch fills in the participant after the rollback. */
export interface InvalidSql {
  participant?: string;
}

/**
 * Collects the failures of one request. The lower layers share this object, so that they can fail the run without
 * depending on the request itself.
 */
export class Failures {
  /** The failure with the highest precedence so far. */
  failure?: ConcordatError<FailureKind>;
  /** The kind of the first conflict, unless a lock timeout or deadlock has followed it. */
  conflict?: ConflictKind;
  /** The participant in which the failure occurred, if it came from a database. */
  participant?: string;
  /** Whether a database or service was unavailable. This is used only for diagnostics, and does not fail the run. */
  unavailable = false;
  /** Set if the application's last statement was invalid. This too is used only for diagnostics. */
  invalidSql?: InvalidSql;
  /** Whether the request waited long for a connection, whether or not it got one. */
  slowPool = false;
  /** The first reason passed to `forbidSuccess`. */
  veto?: Problem;
  /** Set if this is a test request in a survey. */
  survey?: Survey;
  /** The failure that `failNestedFunction` recorded, if any. */
  #nestedFunctionFailure?: ConcordatError;

  /** `id` is the transaction id. `holdMode` says whether the request uses holds, which affects the advice in errors. */
  constructor(
    private readonly id: string,
    readonly holdMode: HoldMode,
  ) {}

  /** Describes the resource that the request found exhausted, if any. */
  get exhaustedResource(): string | undefined {
    const { conflict, failure, participant } = this;
    if (failure?.kind === "conflict" && conflict === "exhausted") {
      return messageOf(failure) + (participant ? ` (at ${participant})` : "");
    }
    return this.slowPool ? "the caller's pool had no free connection for over a second" : undefined;
  }

  /**
   * Creates and returns a failure. It is recorded unless one of equal or higher precedence already exists. `name`,
   * or else the name of the cause, replaces that of the problem.
   */
  fail(kind: FailureKind, problem: Problem, details: Details = {}, name?: string): ConcordatError {
    const full = problem.because(details.cause, name);
    const failure = new ConcordatError(kind, full, { ...details, id: this.id });
    if (kind !== "conflict") this.survey?.note("refusal", full);
    if (!this.failure || FAILURES.indexOf(kind) > FAILURES.indexOf(this.failure.kind)) this.failure = failure;
    return failure;
  }

  failConflict(kind: ConflictKind, cause?: unknown, name?: string): ConcordatError {
    if (!this.conflict || isLockConflict(kind)) this.conflict = kind;

    // A lost hold keeps its name whatever ended it, because the remedy is the same.
    const problem = CONFLICTS[kind];
    return this.fail("conflict", problem, { cause }, name ?? (kind === "lost-hold" ? problem.name : undefined));
  }

  /** Records a statement that took a whole lock timeout, which is `limit` ms. */
  failSlowStatement(limit: number): void {
    this.conflict = "lock-timeout";
    const message = `a statement took as long as its lock timeout of ${limit} ms, which an error handler in stored code may have caught`;
    this.fail("conflict", named(SLOW_STATEMENT, message));
  }

  /** Records a write to a table after a read of it whose wait has ended undecided. */
  failStaleRead(table: string): ConcordatError {
    this.conflict = "lock-timeout";
    const message =
      `this request has read ${table} while an earlier transaction's changes to it were undecided, and must not write ` +
      "to it now: run the transaction again";
    return this.fail("conflict", named("stale-read", message));
  }

  /** Replaces the failure of a run that has lost a session with the reason why an agent has terminated that. */
  failEndedWait(kind: "deadlock" | "lock-timeout", participant?: string): void {
    const { id } = this;
    const where = participant ? ` in ${participant}` : "";
    const message =
      kind === "deadlock"
        ? `the run was the victim of a deadlock${where}; see 'concordat tx explain ${id.replace(/^-/, "-- -")}'`
        : `the run waited too long for a lock${where}`;

    this.conflict = kind;
    this.participant = participant ?? this.participant;
    this.failure = new ConcordatError("conflict", named(kind, message), { id, cause: this.failure?.cause });
  }

  /** Records that the run tried to open a second branch in the same database. */
  failSecondCall(participant: string, detail?: string, advice = SECOND_CALL_ADVICE[this.holdMode]): ConcordatError {
    const message =
      `second call to participant ${participant}: this transaction has already used that database, in a separate ` +
      `database transaction; ${advice}`;
    const source = detail ? ` (${detail.trim()})` : "";
    return this.fail("second-call", named("second-call", `${message}${source}`), { participant });
  }

  /** Marks the run as rollback-only, because the outer function might catch the error and return normally. */
  failNestedFunction(cause: unknown): void {
    if (this.failure) return;
    this.#nestedFunctionFailure = this.fail(
      "rollback-only",
      named("rolled-back-by-code", "a nested transaction function failed"),
      { cause },
    );
  }

  /**
   * Decides what to throw when a run ends with `error`. Returns the recorded failure, which normally takes precedence,
   * or undefined to keep `error`. The application's own error is kept if the run failed only because a nested function
   * threw.
   */
  overriding(error: unknown): ConcordatError<FailureKind> | undefined {
    const isOwnError = this.failure === this.#nestedFunctionFailure && error !== this.failure;
    return isOwnError ? undefined : this.failure;
  }

  /**
   * Throws if the request has failed. For a conflict, the original database error is omitted. Otherwise a handler that
   * retries its local transaction after every serialization failure would loop forever.
   */
  refuseLaterWork(): void {
    const { failure, id } = this;
    if (!failure) return;
    if (failure.kind !== "conflict" || !failure.cause) throw failure;

    const message =
      "this run already failed because of an earlier conflict; let this error propagate, so that the caller can " +
      "retry the whole transaction";
    throw new ConcordatError("conflict", named(failure.errorName, message), { id });
  }

  failSessionLock(): ConcordatError {
    return this.fail(
      "rollback-only",
      named(
        "session-lock",
        "this session lock would be released before the global commit, and so would protect nothing; use a row lock " +
          "(SELECT … FOR UPDATE). In PostgreSQL, you can also send the lock and the unlock as separate " +
          "statements",
      ),
    );
  }

  /**
   * Makes the request fail with `rollback-only` if it would otherwise succeed. If the application fails anyway, its own
   * error is reported instead, because that is more useful.
   */
  forbidSuccess(reason: Problem): void {
    this.veto ??= reason;
    this.survey?.note("objection", reason);
  }
}
