// Handles database errors as the pg and mysql2 drivers report them. All error codes belong here or in error-table.ts.
//
// The main distinction is between conflicts, such as deadlocks, after which the whole transaction can be retried, and
// errors that a retry would not fix. SQLSTATEs that start with YC are raised by the stored routines that Concordat
// installs in each database.

import { messageOf, NamedError, named } from "../wire/errors.js";
import type { ConflictKind } from "../wire/failures.js";
import { SAME_DATABASE } from "../wire/second-call.js";
import { classify, codes, type DriverError, type Step } from "./error-table.js";
import type { BranchScope } from "./scope.js";

export function conflictOf(error: unknown): ConflictKind | undefined {
  const reaction = classify(error, "statement");
  return reaction?.kind === "conflict" ? reaction.conflict : undefined;
}

/** Reports whether the session may be gone: either the driver raised the error, or the database ended the session. */
function endsSession(error: unknown): boolean {
  const { state, errno } = codes(error);

  // These codes indicate connection errors, server shutdowns, killed sessions and idle timeouts.
  return !state || /^(08|57P|25P03)/.test(state) || [1927, 2006, 2013, 4031].includes(errno ?? 0);
}

/**
 * Reports whether the server or the network has ended the session. An error of the driver may instead be about the
 * application's own timeout or parameters, and so may a protocol violation.
 */
export function isLostSession(error: unknown): boolean {
  const { state } = codes(error);
  return state ? state !== "08P01" && endsSession(error) : Object(error).fatal === true;
}

export const isMaintenance = (error: unknown): boolean => classify(error, "begin")?.kind === "maintenance";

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

/** Returns the name under which the table makes an error fail the run, if it does. */
function refusalOf(error: unknown): string | undefined {
  const reaction = classify(error, "statement");
  return reaction?.kind === "rollback-only" ? reaction.problem.name : undefined;
}

/** Reports whether one of Concordat's stored routines found a session lock that is not allowed in a branch. */
export const isRefusedLock = (error: unknown): boolean => refusalOf(error) === "session-lock";

/** Reports whether the database refused a statement because it would have committed the branch. */
export const isRefusedCommit = (error: unknown): boolean => refusalOf(error) === "transaction-control";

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

/**
 * Translates an error from one of the library's own statements into an error for the application, and records a failure
 * of the run where appropriate.
 *
 * @param hasEarlierCalls whether the branch holds work from earlier calls; if that is lost, the run must be retried
 */
export function explain(cause: unknown, step: Step, scope: BranchScope, hasEarlierCalls: boolean): Error {
  const { failures, signal } = scope;
  const isEnding = step === "prepare" || step === "commit";
  if (hasEarlierCalls && isDisconnection(cause) && !signal.aborted) {
    return failures.failConflict("lost-hold", cause, isEnding ? "connection-lost" : undefined);
  }

  // The begin may have been queued until any step.
  const reaction = classify(cause, isMaintenance(cause) ? "begin" : step);
  switch (reaction?.kind) {
    case "conflict":
    case "maintenance":
    case "outdated-receipt":
      return failures.failConflict(reaction.conflict, cause);
    case "exhausted":
      return failures.failConflict("exhausted", cause, reaction.name);
    case "rollback-only": {
      const { problem, advice } = reaction;
      return failures.fail("rollback-only", advice ? problem.and(`: ${messageOf(cause)}. ${advice}`) : problem, {
        cause,
      });
    }
    case "second-call": {
      const participant = /participant ([a-z0-9-]+):/.exec(messageOf(cause))?.[1] ?? "";
      return failures.failSecondCall(participant, undefined, scope.inCaller ? SAME_DATABASE : undefined);
    }
    case "not-ready":
      failures.unavailable = true;
  }

  // A serializable branch needs a writable session. On a standby, beginning the branch fails with 0A000 ("feature not
  // supported"). In a read-only session, preparing it fails. Leave the database's error out of the message, because
  // PostgreSQL's hint would tell the user to weaken the isolation level.
  const { state = "" } = codes(cause);
  const isReadOnly = (!isEnding && state === "0A000") || (step === "prepare" && isRefusedWrite(cause));
  if (scope.serializable && isReadOnly) {
    return failures.fail(
      "rollback-only",
      named(
        "not-serializable",
        "a serializable transaction prepares every branch, even one that only reads, which a read replica or a " +
          "read-only session cannot do; use a read-write pool on the primary",
      ),
    );
  }

  // An error aborted the transaction (25P02), or the connection failed.
  if (isEnding && (state === "25P02" || endsSession(cause))) {
    return failures.fail("rollback-only", named("connection-lost", `the branch was lost before its ${step}`), {
      cause,
    });
  }
  if (isEnding) return new NamedError(named("cannot-prepare", `cannot ${step} the branch`).because(cause), { cause });

  // A deferred trigger has rejected an earlier call's work. A hold that broke without a failure would count as lost, and
  // the caller would retry in vain.
  const unusable = named("connection-lost", "cannot use the branch");
  if (hasEarlierCalls && isFromDatabase(cause) && !isDisconnection(cause)) {
    return failures.fail("rollback-only", unusable, { cause });
  }
  return new NamedError((reaction?.kind === "not-set-up" ? NOT_SET_UP : unusable).because(cause), { cause });
}

const NOT_SET_UP = named(
  "not-set-up",
  "the database is not set up for this user, or not for this release of the library; run 'concordat database setup' " +
    "with --app-user (for rotating users, see docs/operate/databases.md), or restart 'concordat dev' if you use that",
);
