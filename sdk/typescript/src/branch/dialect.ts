// Only the dialects know which database it is. All other code asks them what the database can do.

import type { IsolationLevel } from "./isolation.js";
import type { BranchScope } from "./scope.js";

/** Names the lexical rules and the commands of a database, for the scanner of SQL texts. MariaDB has those of MySQL. */
export type Syntax = "postgres" | "mysql";

/** What a database can do, and the SQL for it. An absent member means that it cannot, or need not. */
export interface Dialect {
  readonly syntax: Syntax;
  /** One round trip takes several statements. */
  readonly batchesStatements: boolean;
  /** A savepoint hides an earlier one of its name until it is released, instead of replacing it. */
  readonly nestsSavepoints: boolean;
  /** After a failed statement only a rollback works. Otherwise that statement is undone alone. */
  readonly errorAborts: boolean;
  /** The rollback to a savepoint releases the row locks since then. */
  readonly rollbackReleasesLocks: boolean;
  /** Each change of the session is a setting with a name, and belongs to the transaction. */
  readonly rollbackUndoesSettings: boolean;
  /** At REPEATABLE READ, its default, the first read that takes no lock fixes the snapshot of the branch. */
  readonly sharesSnapshot: boolean;
  /** BEGIN commits an open transaction. Otherwise it is ignored in one. */
  readonly beginCommits: boolean;
  /** SET TRANSACTION outside a transaction applies to the next one. */
  readonly setsNextTransaction: boolean;
  /** How many savepoints with writes a transaction can have before it slows down other sessions. */
  readonly cachedSubtransactions?: number;

  /** Makes the present savepoint read-only. */
  readonly setReadOnly?: string;
  /** Does that if it is the session's default. */
  readonly applyReadOnlyDefault?: string;
  /** Returns "1" if that is the default, in a database without read-only savepoints. */
  readonly selectReadOnlyDefault?: string;
  readonly selectDefaultIsolation: string;
  /** Returns "ON" if REPEATABLE READ prevents lost updates. It is absent if that always does. */
  readonly selectSnapshotIsolation?: string;
  /** Returns a value that changes whenever the session writes a row, or no row if a counter is missing. */
  readonly selectWriteCounters?: string;
  /** Ends the statement of a branch, which would otherwise go on after its connection is closed. */
  kill?(qualifier: string): string;

  /** What to do about a change of the session that the end of a call cannot undo. */
  readonly irreversibleChangeAdvice: string;

  protocol(branch: BranchState): Protocol;
}

/** What a protocol uses of its branch. The class Branch documents the members. */
export interface BranchState {
  readonly pool: object;
  readonly connection?: object;
  readonly scope: BranchScope;
  readonly held: boolean;
  readonly depth: number;
  readonly beginArguments: string;
  readonly receipt: string;
  readonly qualifier: string;
  readonly watchedUntil: number;
  readonly modifiedRows: boolean;
  readonly writeStatements: number;
  readonly seemsWritten: boolean;
  mayBePrepared: boolean;

  setReceipt(receipt: string): void;
  setCallSavepoint(): void;
  defer(...statements: string[]): void;
  sql(...statements: string[]): Promise<string>;
  step(...statements: string[]): Promise<string>;
  writeCounters(): Promise<string>;
  hasWrittenSince(counters?: string): Promise<boolean>;
}

/** The statements that begin and end one branch: in PostgreSQL, in MariaDB and MySQL, or in test mode. */
export interface Protocol {
  begin(isolation?: IsolationLevel): Promise<void>;
  /** Follows the error of a round trip. If a deferred begin has failed and can be corrected, it returns what to send instead. */
  beginAgain?(error: unknown, statements: string[]): string[] | undefined;
  /** Precedes a statement that does not look like a write. */
  beforeRead?(): Promise<void>;
  /** Directly precedes a statement, so that the application's session locks last until the global commit. */
  keepLocks?(changesSessionLocks: boolean): Promise<void>;
  /** Ends a branch that only read and need not be prepared, and returns true. Any other then has a receipt. */
  endIfOnlyRead(mustPrepare: boolean): Promise<boolean>;
  /** Follows endIfOnlyRead, if that has not ended the branch. In a serializable run, it also validates the branch. */
  prepare(): Promise<void>;
  /** Takes the place of prepare. It sends nothing after the commit, so that no later error can pass for one of the commit. */
  commitOnePhase(): Promise<void>;
  rollBack(): Promise<void>;
  /** Makes the session fit for the pool's next user, after a one-phase commit or a rollback. If it throws, that is closed. */
  cleanUp?(): Promise<void>;
  /** Commits or rolls back after the prepare. */
  settle(verb: "COMMIT" | "ROLLBACK"): Promise<void>;
  /** Returns "prepared", "committed", "absent", "expired" or "unknown". */
  outcome?(): Promise<string>;
  /** Ends one call of a held branch, so that the next does not inherit its settings. */
  endCall?(): Promise<void>;
  /** Reports whether that call has written, although all its statements looked like reads. */
  callHasWritten?(): Promise<boolean>;
  /** Returns the participants, separated by "+", if a level protects reads. The level is a literal or NULL. */
  protectedReads?(level: string): Promise<string>;
  /** Returns the name of the database in the cluster. It needs a session outside a transaction. */
  participant?(): Promise<string>;
  /** Present if savepoints undo settings and can be read-only. Otherwise write counters must tell what was written. */
  savepoints?: SavepointRoutines;
}

/** What it takes to make a savepoint behave like a transaction. */
export interface SavepointRoutines {
  /** Reports whether anything has written or locked a row in the current local transaction. */
  hasWritten(): Promise<boolean>;
  /** Precedes a statement that changes these settings, and remembers their values. */
  saveSettings(local: string[], session: string[]): Promise<void>;
  /** Follows a statement that has changed these settings for the session, so that their new values stay. */
  keepSettings(session: string[]): void;
  /** Ends the settings of a transaction that commits, also a function's, at the latest before the next statement. */
  restoreSettings(): void;
  /** Sets aside the settings of an open transaction, and returns them for resumeSettings. "" is none. */
  suspendSettings(): Promise<string>;
  /** Like suspendSettings, inside a savepoint that will be rolled back. It needs no round trip. */
  hideSettings(): void;
  resumeSettings(state: string): void;
  /** Absent in test mode. */
  readonly shared?: SharedSavepoints;
}

/** What it takes to let plain reads share a savepoint. */
export interface SharedSavepoints {
  /** Reports whether anything has written or locked a row in the branch, also in a savepoint that was rolled back. */
  branchHasWritten(): Promise<boolean>;
  /** Returns what compares the settings, if necessary, at the end of a savepoint of one read, or of several. */
  endOfReads(isShared: boolean): string[];
}
