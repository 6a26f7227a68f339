// The interfaces that hide the differences between databases. Code outside the dialects tests for a capability, never
// for a particular product.
//
// A Dialect lists what a kind of database can do. A Protocol sends the SQL that begins, prepares and ends one branch,
// which is the database transaction that contains a request's work. The application's own "local" transactions run as
// savepoints inside that branch, and SavepointRoutines keeps one transaction's settings from leaking into another.

import type { Waits } from "../wire/signing.js";
import type { Call } from "./call.js";
import type { Effects } from "./effects.js";
import type { IsolationLevel, KnownIsolation } from "./isolation.js";
import type { Query } from "./query.js";
import type { BranchScope } from "./scope.js";
import type { SessionLocks } from "./session-locks.js";
import type { StoredCode } from "./stored-code.js";
import type { TrackedSettings } from "./tracked-settings.js";

/** Selects the grammar for the SQL scanner. MariaDB uses "mysql". */
export type Syntax = "postgres" | "mysql";

/** A database's behavior and SQL. An optional member is absent if the database does not support or need it. */
export interface Dialect {
  readonly syntax: Syntax;
  /** Whether several statements can be sent in one round trip. */
  readonly batchesStatements: boolean;
  /** Whether reusing a savepoint's name shadows the earlier savepoint, instead of replacing it. */
  readonly nestsSavepoints: boolean;
  /** Whether a failed statement aborts the transaction until a rollback. If not, only that statement is undone. */
  readonly errorAborts: boolean;
  /** Whether rolling back to a savepoint releases the row locks acquired since it was set. */
  readonly rollbackReleasesLocks: boolean;
  /** Whether all session state consists of named settings, which a rollback restores. */
  readonly rollbackUndoesSettings: boolean;
  /**
   * Whether the database defaults to REPEATABLE READ. At that level, the whole branch shares one snapshot, taken at its
   * first non-locking read.
   */
  readonly sharesSnapshot: boolean;
  /** Whether BEGIN inside a transaction commits that transaction, instead of being ignored. */
  readonly beginCommits: boolean;
  /** Whether SET TRANSACTION outside a transaction applies to the next transaction. */
  readonly setsNextTransaction: boolean;
  /**
   * The number of subtransactions (savepoints that contain writes) that the database caches per transaction. Exceeding
   * this number slows down other sessions.
   */
  readonly cachedSubtransactions?: number;

  /** A statement that makes the current savepoint read-only. */
  readonly setReadOnly?: string;
  /** Like `setReadOnly`, but effective only if the session defaults to read-only. */
  readonly applyReadOnlyDefault?: string;
  /** A query that returns "1" if the session defaults to read-only. For databases without read-only savepoints. */
  readonly selectReadOnlyDefault?: string;
  /** A query that returns "1" if the session is in autocommit mode. Absent if it always is. */
  readonly selectAutocommit?: string;
  readonly selectDefaultIsolation: string;
  /** A query that returns "ON" if REPEATABLE READ prevents lost updates. Absent if that level always does. */
  readonly selectSnapshotIsolation?: string;
  /**
   * A query whose result changes whenever the session writes a row. It reads the server's write counters, and returns
   * no row if any of them is unavailable.
   */
  readonly selectWriteCounters?: string;
  /** Returns SQL that kills a branch's running statement, since closing the connection does not stop it. */
  kill?(qualifier: string): string;

  /**
   * Advice to append to an error message. The error occurs when a call changes the session of a held branch in a way
   * that the library cannot undo.
   */
  readonly irreversibleChangeAdvice: string;

  protocol(branch: BranchState): Protocol;
}

/** The statement for which a branch begins, or starts again. */
export interface FirstStatement {
  readonly isAutocommit: boolean;
  /**
   * Called in MariaDB and MySQL directly before the transaction starts, when the stored code is known. It may wait for
   * other branches, and returns the statement's accesses.
   */
  beforeStart(): Promise<readonly string[]>;
}

/** The part of a branch that a Protocol may use. The Branch class documents the members in full. */
export interface BranchState {
  readonly pool: object;
  readonly connection?: object;
  /** The options, deadline and failure status of the current request. */
  readonly scope: BranchScope;
  /** Whether the branch stays open between calls. If it does, `depth` is the number of calls so far. */
  readonly held: boolean;
  readonly depth: number;
  readonly waitPolicy: Waits | "checked";
  beginArguments(): string;
  readonly receipt: string;
  /** The last part of the receipt, which distinguishes this branch from the run's other branches. */
  readonly qualifier: string;
  /** The Unix time in milliseconds until which the service will poll for the outcome, or 0. */
  readonly watchedUntil: number;
  readonly effects: Effects;
  readonly settings: TrackedSettings;
  readonly sessionLocks: SessionLocks;
  readonly call: Call;
  readonly knownIsolation: KnownIsolation;
  triedToPrepare: boolean;

  isolation(): Promise<IsolationLevel>;
  preventsLostUpdates(): Promise<boolean>;
  chooseLevel(first: FirstStatement | undefined, accesses: readonly string[], mayBeMariadb: boolean): Promise<void>;
  setReceipt(receipt: string): void;
  setCallSavepoint(): void;
  /** Queues statements to be sent before the next query. */
  defer(...statements: string[]): void;
  /** Sends the queued statements followed by `statements`, and returns the last result. */
  sql(...statements: string[]): Promise<string>;
  /** Like `sql`, but returns each column of a single row. */
  row(statement: string): Promise<string[]>;
  /** Sends one statement, without the queued ones. */
  readonly query: Query;
  /** Like `sql`, but an error also makes the branch unusable. */
  step(...statements: string[]): Promise<string>;
  writeCounters(): Promise<string>;
  hasWrittenSince(counters?: string): Promise<boolean>;
}

/** Sends the SQL that begins and ends one branch. Implemented for PostgreSQL, MariaDB and MySQL, and test mode. */
export interface Protocol {
  begin(isolation: IsolationLevel | undefined, first?: FirstStatement): Promise<void>;
  /** Replaces a transaction that has only read with a new one. Present if the dialect has `sharesSnapshot`. */
  startAgain?(isolation: IsolationLevel | undefined, first: FirstStatement): Promise<void>;
  /** Asks the database whether nothing was written since the start. */
  hasOnlyRead?(): Promise<boolean>;
  /** Keeps `hasOnlyRead` exact. Called before a plain read that may fill an internal temporary table. */
  beforeTemporaryTable?(): Promise<void>;
  /** How a read waits for other branches: by calling a routine, or by probing its rows. Absent in test mode. */
  readonly readWait?: "routine" | "probe";
  /** Repeats a locking read for `beforeStart`, and reports whether an undecided branch may still lock its rows. */
  probe?(send: (clause: string) => Promise<unknown>, limit: number): Promise<boolean>;
  readonly storedCode?: StoredCode;
  /**
   * Called when a batch of statements fails. If the batch was meant to begin the branch and the error can be corrected,
   * returns the batch to send instead.
   */
  beginAgain?(error: unknown, statements: string[]): string[] | undefined;
  /** Returns a batch that contained the begin, with the time that remains now. */
  renewBegin?(statements: string[]): string[];
  /** The lock timeout that the begin sets in the database, in ms. Most branches have none that fires within their run. */
  readonly lockTimeout?: number;
  /** Queues the SQL that applies the branch's lock timeout again, unless the session's is shorter. */
  limitLockWaits?(): void;
  /** The SQL around a query that must not write. An error handler could hide the error of a read-only savepoint. */
  readonly writeGuard?: { before: string; after: string };
  /** Called before each statement that does not look like a write. */
  beforeRead?(text: string): Promise<void>;
  /** Called right before each statement, to make the application's session locks last until the global commit. */
  keepLocks?(changesSessionLocks: boolean): Promise<void>;
  /**
   * If the branch has only read and need not be prepared, ends it and returns true. Otherwise makes sure that the
   * branch has a receipt, and returns false.
   */
  endIfOnlyRead(mustPrepare: boolean): Promise<boolean>;
  /**
   * Prepares the branch after `endIfOnlyRead` returned false. In a serializable run, also checks the prepared branch
   * for serialization conflicts.
   */
  prepare(): Promise<void>;
  /**
   * Commits instead of preparing. No statement may follow the commit, because an error from that statement could be
   * mistaken for a failed commit.
   */
  commitOnePhase(): Promise<void>;
  rollBack(): Promise<void>;
  /** Resets the session for reuse after a one-phase commit or a rollback. If this throws, the connection is closed. */
  cleanUp?(): Promise<void>;
  /** Whether the library may call `settle`, instead of leaving that to the agent. */
  readonly maySettle: boolean;
  /** Commits or rolls back the prepared branch. */
  settle(verb: "COMMIT" | "ROLLBACK"): Promise<void>;
  /**
   * Looks up what became of the prepared branch: "prepared", "committed", "absent" (rolled back), "expired" (too old to
   * tell) or "unknown" (ask again).
   */
  outcome?(): Promise<string>;
  /** Ends one call on a held branch, so that the next call does not inherit its settings. */
  endCall?(): Promise<void>;
  /** Asks the database whether the current call has written, even if all its statements looked like reads. */
  callHasWritten?(): Promise<boolean>;
  /** Returns the counters that replace `Dialect.selectWriteCounters` in a read-only transaction, if there are any. */
  statementCounters?(): Promise<string | undefined>;
  /**
   * Asks whether an isolation level prevents lost updates in this database. If so, returns the participant names under
   * which the database is registered, joined with "+". `level` is a quoted SQL literal, or NULL for the session's
   * default. reads.ts explains how the result is used.
   */
  protectedReads?(level: string): Promise<string>;
  /** Returns the database's participant name. Must be called with no transaction open. */
  participant?(): Promise<string>;
  /**
   * Present only if the database can both make a savepoint read-only and undo settings by rolling back to a savepoint.
   * Without these routines, the library detects writes with `Dialect.selectWriteCounters`.
   */
  savepoints?: SavepointRoutines;
}

/** The operations that make a savepoint behave like a transaction of its own. */
export interface SavepointRoutines {
  /** Reports whether anything has written or locked a row in the current local transaction. */
  hasWritten(): Promise<boolean>;
  /**
   * Runs the deferred triggers of the committed local transactions, if a change of these settings could affect them.
   * Call it between local transactions. Absent in test mode.
   */
  runEarlierTriggers?(names: string[]): void;
  /** Saves the current values of the settings that the next statement will change. A name may be unknown. */
  saveSettings(local: string[], session: string[]): Promise<void>;
  /** Called after a statement changes session-level settings, so that their new values are kept. */
  keepSettings(session: string[]): void;
  /** Runs a committed transaction's deferred triggers, and undoes its local settings, also those set by functions. */
  restoreSettings(): void;
  /** Temporarily undoes an open transaction's settings. Returns the state for `resumeSettings`, or "" if none. */
  suspendSettings(): Promise<string>;
  /**
   * Temporarily undoes an open transaction's settings. Set a savepoint first, and roll back to it to bring the settings
   * back. Unlike `suspendSettings`, this method returns no state, and so needs no extra round trip.
   */
  hideSettings(): void;
  resumeSettings(state: string): void;
  /** Absent in test mode. */
  readonly shared?: SharedSavepoints;
}

/** The operations that let consecutive simple SELECTs share one savepoint, which saves round trips. */
export interface SharedSavepoints {
  /** Whether consecutive plain reads may use one savepoint. */
  readonly sharesReads: boolean;
  /** Queues the baseline for `readsHaveWritten`, directly before a savepoint that is not the first of its call. */
  beginReads(): void;
  /** Reports whether the SELECTs in a savepoint that was just rolled back had written, given their text. */
  readsHaveWritten(reads: string): Promise<boolean>;
  /**
   * Returns the cleanup statements to run after the SELECTs. Cleanup is needed because even a SELECT can change a
   * setting, for example through a view. If a setting has changed, there are two cases:
   *
   * - Only one SELECT used the savepoint. The statements restore the setting.
   * - Several SELECTs used it (`isShared`). The statements raise an error, because the later SELECTs may have run with
   *   the wrong value.
   */
  endOfReads(isShared: boolean): string[];
}
