// Classifies database errors as the pg and mysql2 drivers report them. All error codes belong in this file.
//
// The main distinction is between conflicts, such as deadlocks, after which the whole transaction can be retried, and
// errors that a retry would not fix. SQLSTATEs that start with YC are raised by the stored routines that Concordat
// installs in each database.

import { because, messageOf, NamedError } from "../wire/errors.js";
import type { ConflictKind } from "../wire/failures.js";
import { SAME_DATABASE } from "../wire/second-call.js";
import type { BranchScope } from "./scope.js";

interface DriverError {
  severity?: string;
  code?: string;
  sqlState?: string;
  errno?: number;
}

/** Returns a server error's SQLSTATE and, for MariaDB and MySQL, its error number. */
export function codes(error: unknown): { state?: string; errno?: number } {
  const { sqlState, errno, severity, code } = (error ?? {}) as DriverError;

  // mysql2 has `sqlState`. pg uses `code` for both SQLSTATEs and network errors, but only the former have a `severity`.
  return sqlState ? { state: sqlState, errno } : { state: severity && code };
}

/** Conflicts, keyed by PostgreSQL SQLSTATE or by MariaDB and MySQL error number. */
const CONFLICTS: Record<string, ConflictKind> = {
  "55P03": "lock-timeout",
  "40P01": "deadlock",
  "40001": "serialization",
  1205: "lock-timeout",
  3572: "lock-timeout",
  1213: "deadlock",
  1614: "deadlock",
  1020: "serialization",
  1613: "other",
};

export function conflictOf(error: unknown): ConflictKind | undefined {
  const { state = "", errno } = codes(error);
  return CONFLICTS[errno ?? state];
}

/** Reports whether the session may be gone: either the driver raised the error, or the database ended the session. */
function endsSession(error: unknown): boolean {
  const { state, errno } = codes(error);

  // These codes indicate connection errors, server shutdowns, killed sessions and idle timeouts.
  return !state || /^(08|57P|25P03)/.test(state) || errno === 1927 || errno === 4031;
}

/**
 * Like `endsSession`, but also matches "query interrupted", which MariaDB and MySQL may report for a killed connection.
 */
export function isDisconnection(error: unknown): boolean {
  return endsSession(error) || codes(error).errno === 1317;
}

/**
 * Reports whether the transaction may have committed despite this error. For example, if a cancel request arrives
 * during the commit, PostgreSQL can finish committing and notice the request only afterwards, while logging the
 * statement's duration. The client then receives an error for a commit that succeeded.
 */
export function canFollowCommit(error: unknown): boolean {
  // The SQLSTATE classes are insufficient resources, operator intervention, system error and internal error.
  return endsSession(error) || /^(53|57|58|XX)/.test(codes(error).state ?? "");
}

/** Reports whether this MariaDB or MySQL error means that the server rolled the transaction back. */
export function reportsRollback(error: unknown): boolean {
  return [1213, 1290, 1402, 1613, 1614].includes(codes(error).errno ?? 0);
}

/** Reports whether the error came from the database server, rather than from the driver or the network. */
export function isFromDatabase(error: unknown): boolean {
  return Boolean(codes(error).state);
}

/**
 * Reports whether the database rejected a statement for its syntax, or for a name that does not exist. A missing
 * privilege (42501) does not count, because row-level security declines requests with that error.
 */
export function isInvalidSql(error: unknown): boolean {
  const { state = "" } = codes(error);
  return state.startsWith("42") && state !== "42501";
}

/** Reports whether the database refused to begin a branch because the same run already has one there. */
export function isSecondCall(error: unknown): boolean {
  return codes(error).state === "YC001";
}

/** Reports whether one of Concordat's stored routines found a session lock that is not allowed in a branch. */
export function isRefusedLock(error: unknown): boolean {
  return codes(error).state === "YC004";
}

/** Reports whether mark_branch has rejected a receipt for its owner. Real conflicts have the same SQLSTATE. */
export function isOutdatedReceipt(error: unknown): boolean {
  return codes(error).state === "40001" && String(error).includes("outdated information");
}

/** Reports whether the database refused a statement because it would have committed the branch. */
export function isRefusedCommit(error: unknown): boolean {
  const { state, errno } = codes(error);
  return state === "YC003" || errno === 1399;
}

/** Reports whether the database refused a write in a read-only transaction. */
export function isRefusedWrite(error: unknown): boolean {
  return codes(error).state === "25006";
}

/** Reports whether a prepared branch was not found, which happens if the agent settles it before the library does. */
export function isSettledByAgent(error: unknown): boolean {
  const { state, errno } = codes(error);
  return state === "42704" || errno === 1397;
}

/** Imitates a database error, for a rule that the library enforces on the database's behalf. */
function databaseError(message: string, fields: DriverError): Error {
  return Object.assign(new Error(message), fields);
}

/** Returns PostgreSQL's error for a statement sent in a transaction that has already failed. */
export function abortedTransactionError(): Error {
  const message = "current transaction is aborted, commands ignored until end of transaction block";
  return databaseError(message, { code: "25P02", severity: "ERROR" });
}

/** Returns PostgreSQL's error for a savepoint that was never set. */
export function unknownSavepointError(savepoint: string | undefined): Error {
  return databaseError(`savepoint "${savepoint}" does not exist`, { code: "3B001", severity: "ERROR" });
}

/** Returns the MariaDB and MySQL error for a write in a read-only transaction. */
export function readOnlyError(): Error {
  const fields = { code: "ER_CANT_EXECUTE_IN_READ_ONLY_TRANSACTION", errno: 1792, sqlState: "25006" };
  return databaseError("Cannot execute statement in a READ ONLY transaction", fields);
}

export const NOTIFY_ADVICE =
  "have the receiver poll a table instead, as described in docs/guides/job-queues.md for job queues";

/** What the library was doing with a branch when an error occurred. */
export type Step = "use" | "prepare" | "commit";

/**
 * Translates an error from one of the library's own statements into an error for the application, and records a failure
 * of the run where appropriate.
 *
 * @param hasEarlierCalls whether the branch holds work from earlier calls; if that is lost, the run must be retried
 */
export function explain(cause: unknown, step: Step, scope: BranchScope, hasEarlierCalls: boolean): Error {
  const { failures, signal } = scope;
  const { state = "", errno } = codes(cause);

  // First, the errors that a retry may resolve. 53200 here means that max_prepared_transactions has been reached.
  const noSlotToPrepare = state === "53200" && step === "prepare";
  const lostHold = hasEarlierCalls && isDisconnection(cause) && !signal.aborted;
  const conflict = lostHold ? "lost-hold" : noSlotToPrepare ? "exhausted" : conflictOf(cause);
  if (conflict === "exhausted") return failures.failConflict(conflict, cause, "too-many-prepared");
  if (conflict) return failures.failConflict(conflict, cause);

  // Next, the errors from Concordat's routines. YC002 means that the database cannot accept branches at the moment.
  failures.unavailable ||= state === "YC002";
  if (isSecondCall(cause)) {
    const participant = /participant ([a-z0-9-]+):/.exec(messageOf(cause))?.[1] ?? "";
    return failures.failSecondCall(participant, undefined, scope.inCaller ? SAME_DATABASE : undefined);
  }
  if (state === "YC005")
    return failures.fail("rollback-only", "the database rejected a change of a setting [setting-changed]", { cause });
  const isHiddenWrite = state === "YC007";
  if (isRefusedLock(cause)) return failures.fail("rollback-only", `${messageOf(cause)} [session-lock]`, { cause });
  if (isHiddenWrite) return failures.fail("rollback-only", `${messageOf(cause)} [transactions-overlap]`, { cause });

  // A serializable branch needs a writable session. On a standby, beginning the branch fails with 0A000 ("feature not
  // supported"). In a read-only session, preparing it fails. Leave the database's error out of the message, because
  // PostgreSQL's hint would tell the user to weaken the isolation level.
  const isReadOnly = (step === "use" && state === "0A000") || (step === "prepare" && isRefusedWrite(cause));
  if (scope.serializable && isReadOnly) {
    return failures.fail(
      "rollback-only",
      "a serializable transaction prepares every branch, even one that only reads, which a read replica or a " +
        "read-only session cannot do; use a read-write pool on the primary [not-serializable]",
    );
  }
  if (step === "prepare" && state === "0A000" && messageOf(cause).includes("NOTIFY")) {
    const message = `a trigger or function sent NOTIFY, which PostgreSQL cannot prepare; ${NOTIFY_ADVICE} [cannot-prepare]`;
    return failures.fail("rollback-only", message, { cause });
  }
  if (step === "prepare" && state === "0A000") {
    const message =
      `PostgreSQL cannot prepare the branch: ${messageOf(cause)}. Use ordinary tables and cursors instead of ` +
      "temporary tables, foreign tables and cursors WITH HOLD. REFRESH MATERIALIZED VIEW CONCURRENTLY uses a " +
      "temporary table too. Release session locks before the request ends [cannot-prepare]";
    return failures.fail("rollback-only", message, { cause });
  }

  // The application tried to commit (YC003), an error aborted the transaction (25P02), or the connection failed.
  if (step !== "use" && ["YC003", "25P02", ""].includes(state)) {
    return failures.fail("rollback-only", `the branch was lost before its ${step} [connection-lost]`, { cause });
  }

  // A deferred trigger has rejected an earlier call's work. A hold that broke without a failure would count as lost, and
  // the caller would retry in vain.
  if (step === "use" && hasEarlierCalls && isFromDatabase(cause) && !isDisconnection(cause)) {
    return failures.fail("rollback-only", `cannot ${step} the branch [connection-lost]`, { cause });
  }

  // A schema or routine is missing or inaccessible. MariaDB and MySQL also use 1305 for an unknown savepoint.
  const isMissing = state === "3F000" || state === "42883" || errno === 1305 || errno === 1370;
  const problem =
    isMissing && step === "use" && !messageOf(cause).includes("SAVEPOINT")
      ? "the database is not set up for this user, or not for this release of the library;" +
        " run 'concordat database setup' with --app-user" +
        " (for rotating users, see docs/operate/databases.md), or restart 'concordat dev' if you use that [not-set-up]"
      : step === "use"
        ? "cannot use the branch [connection-lost]"
        : `cannot ${step} the branch [cannot-prepare]`;
  return new NamedError(because(problem, cause), { cause });
}
