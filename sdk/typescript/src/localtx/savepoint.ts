// Maps the application's own ("local") transactions to savepoints in the branch: a commit releases the savepoint, and a
// rollback becomes ROLLBACK TO SAVEPOINT. A "scope" is either a local transaction or a savepoint that the application
// set inside one.
//
// Only one local transaction at a time, the "current" one, has savepoints in the database. overlap.ts decides which one
// that is. A transaction that has nothing to undo can be "suspended", which releases its savepoints so that another
// transaction can use the connection.
//
// Savepoint commands are usually queued with `branch.defer`, and sent before or with the next statement. `branch.step` sends
// SQL immediately.

import type { Branch } from "../branch/branch.js";
import type { FirstStatement } from "../branch/dialect.js";
import { isStricter } from "../branch/isolation.js";
import { isFromDatabase } from "../branch/sql-error.js";
import { named } from "../wire/errors.js";
import { CommitLog } from "./committed.js";
import { Settings } from "./settings.js";
import { SharedReads } from "./shared-reads.js";
import type { Statement } from "./sqltext/sqltext.js";
import type { Statements } from "./statement.js";
import { type LocalTransaction, overlapMessage, type Scope } from "./transaction.js";
import type { Turns } from "./turns.js";

/**
 * Manages the savepoints of one request in one branch. Call its methods only while holding the connection lock
 * (`Turns.inTurn`).
 */
export class Savepoints {
  readonly branch: Branch;
  readonly settings: Settings;
  readonly commits: CommitLog;
  /**
   * Whether a transaction was rolled back after locking rows without modifying any, as SELECT FOR UPDATE does. In
   * PostgreSQL, the rollback releases the locks. This matters in a hold, where the caller may expect the rows to stay
   * locked until its next call.
   */
  releasedLocks = false;
  /** Called when the current transaction ends or is suspended. */
  onVacate?: () => void;

  #current?: LocalTransaction;
  /** The current transaction's scopes that have a savepoint. The one at index N is named concordat_N. */
  #savepoints: Scope[] = [];
  /** The transactions that have run a statement and have not ended. */
  readonly #started = new Set<LocalTransaction>();
  /** The number of statements so far. */
  #count = 0;
  /** In PostgreSQL, lets consecutive autocommit SELECTs share one savepoint, which saves round trips. */
  readonly #sharedReads?: SharedReads;

  constructor(
    readonly statements: Statements,
    private readonly turns: Turns,
  ) {
    this.branch = statements.branch;
    this.settings = new Settings(this.branch);
    this.commits = new CommitLog(this.branch);

    const shared = this.#routines?.shared;
    if (shared) this.#sharedReads = new SharedReads(this.branch, shared);
  }

  /**
   * The routines that Concordat installs in PostgreSQL to detect writes and restore settings. Undefined in MariaDB and
   * MySQL.
   */
  get #routines() {
    return this.branch.protocol.savepoints;
  }

  get current(): LocalTransaction | undefined {
    return this.#current;
  }

  /**
   * Records the start of a statement. Throws if the statement would inherit another transaction's settings, or would
   * see changes that its isolation level should hide.
   */
  start(transaction: LocalTransaction): void {
    this.settings.check(transaction);

    // This transaction is `stale` if another one has committed a write since this one ran its first statement.
    // Isolation levels stricter than READ COMMITTED must hide that write, which is impossible on a shared connection.
    const { isolation } = transaction.mode;
    if (transaction.stale && isolation && isStricter(isolation, "read committed")) {
      throw this.failOverlap(`one running at ${isolation} would see writes that another made after its snapshot`);
    }

    transaction.lastStatement = ++this.#count;
    transaction.firstStatement ||= this.#count;
    this.#started.add(transaction);
  }

  /** Reports whether no other transaction that has run a statement is still open. */
  isAlone(transaction: LocalTransaction): boolean {
    return this.#started.size === Number(this.#started.has(transaction));
  }

  /** Starts the branch again. The transaction gets its savepoints back as a suspended one does. */
  startAgain(transaction: LocalTransaction, first: FirstStatement): Promise<void> {
    this.#savepoints.length = 0;
    transaction.counters = undefined;
    this.statements.snapshot.forget();
    return this.branch.startAgain(transaction.mode.isolation, first);
  }

  /** Makes the scope's transaction current, and runs the statement in it. No other transaction may be current. */
  async run<T>(scope: Scope, statement: Statement, query: () => Promise<T>, mayCarry?: boolean): Promise<T> {
    const { branch, statements } = this;
    const { dialect } = branch;
    const { transaction } = scope;
    const { singleStatement, mode } = transaction;
    const sharesSavepoint = this.#sharedReads?.join(statement, singleStatement);
    if (this.#savepoints.length === 0) this.settings.beforeSavepoint(statement);
    this.#current = transaction;

    // In PostgreSQL, even an autocommit statement needs a savepoint, because an error would abort the whole branch.
    if (sharesSavepoint) this.#savepoints.push(scope);
    else if (dialect.errorAborts || !singleStatement) this.#setSavepoints(scope);
    transaction.written ||= statement.traits.has("write") && !mode.readOnly;

    if (statement.traits.has("write")) this.#noteWrite(scope, statement);
    transaction.changedSession ||= dialect.rollbackUndoesSettings && statement.traits.has("session");

    if (mode.readOnly && dialect.setReadOnly) branch.defer(dialect.setReadOnly);
    if (this.#routines) {
      await this.settings.save(transaction, statement);
    } else if (!transaction.written) {
      // In MariaDB and MySQL, the library detects writes by comparing the session's row counters with a baseline.
      // Reading the counters costs a round trip, so take a baseline only if `hasWritten` may be called for this
      // transaction.
      const needsBaseline = !singleStatement || mode.readOnly || this.#started.size > 1;
      if (needsBaseline) transaction.counters ??= await branch.writeCounters(mode.readOnly);
    }

    try {
      const result = await statements.execute(statement, query, mayCarry);
      this.settings.keep(statement);
      if (statement.traits.has("write") && !statement.isLockingRead) transaction.keptWrites++;
      return result;
    } catch (error) {
      this.#sharedReads?.noteFailure();

      // After an error, PostgreSQL rejects all statements until a rollback. Roll back the scope now, so that other
      // transactions can use the connection.
      if (dialect.errorAborts && isFromDatabase(error)) {
        await this.#undo(scope).catch(() => {}); // an error here has already marked the branch as lost
        if (sharesSavepoint && !this.#doomed) await this.#checkUndoneReads(error);
      }
      throw error;
    }
  }

  /**
   * Updates the subtransaction count, so that the library can warn if it gets too high. Also records whether the
   * transaction has locked rows without modifying any.
   */
  #noteWrite({ transaction, path }: Scope, { isLockingRead }: Statement): void {
    const { subtransactions } = this.statements;
    subtransactions.write(this.#depthOf(path.length - 1));
    const cached = this.branch.dialect.cachedSubtransactions;
    if (cached && subtransactions.count >= cached) this.turns.hasManySubtransactions = true;

    if (this.branch.dialect.rollbackReleasesLocks) {
      transaction.onlyLocked = isLockingRead && transaction.onlyLocked !== false;
    }
  }

  /**
   * Fails the run if rolling back a failed SELECT may have undone a write. Consecutive SELECTs share a savepoint, so
   * they are rolled back together. An earlier SELECT may have written data, for example through a view that calls a
   * function, and the application believes that this write has been committed.
   */
  async #checkUndoneReads(cause: unknown): Promise<void> {
    if (!(await this.#sharedReads?.haveWritten())) return;

    throw this.turns.failures.fail(
      "rollback-only",
      named(
        "read-with-side-effects",
        "a read had a side effect, such as a write through a view, which may have been undone when a later read " +
          "failed; run the read with the side effect in its own local transaction",
      ),
      { cause },
    );
  }

  /** Sets a savepoint for `innermost` and each enclosing scope, unless the scope already has one. */
  #setSavepoints(innermost: Scope): void {
    for (const scope of innermost.path.slice(this.#savepoints.length)) {
      this.branch.defer(`SAVEPOINT concordat_${this.#savepoints.length}`);
      this.#savepoints.push(scope);

      // The database applies the session's read-only default only to real transactions, so apply it here.
      const { applyReadOnlyDefault } = this.branch.dialect;
      const followsDefault = !scope.parent && scope.transaction.mode.readOnly === undefined;
      if (applyReadOnlyDefault && followsDefault && this.statements.readOnlyMayDiffer) {
        this.branch.defer(applyReadOnlyDefault);
      }
      this.settings.resume(scope.transaction);
    }
  }

  /** Returns the depth of the savepoint with this index, which the calls of a hold enclose. */
  #depthOf(index: number): number {
    return this.branch.depth + 1 + index;
  }

  #releaseSavepoints(from: number): void {
    // MariaDB and MySQL need no RELEASE, because the next savepoint with the same name replaces this one.
    if (this.branch.dialect.nestsSavepoints) this.branch.defer(`RELEASE SAVEPOINT concordat_${from}`);
    this.#savepoints.length = from;
    this.statements.subtransactions.release(this.#depthOf(from));
  }

  /** Reports whether the transaction has written. This may query the database, because a SELECT can write too. */
  async hasWritten(transaction: LocalTransaction): Promise<boolean> {
    if (transaction !== this.#current) return false;

    transaction.written ||= this.#routines
      ? await this.#routines.hasWritten()
      : await this.branch.hasWrittenSince(transaction.counters, transaction.mode.readOnly);
    return transaction.written;
  }

  /** Releases the current transaction's savepoints unless a rollback needs them. Returns whether it did so. */
  async suspend(transaction: LocalTransaction): Promise<boolean> {
    // The savepoints are needed to undo writes, session-level settings, and any SET LOCAL inside a nested savepoint.
    const hasNestedSettings = transaction.savedSettings && this.#savepoints.length > 1;
    if (transaction.changedSession || hasNestedSettings || (await this.hasWritten(transaction))) return false;

    transaction.suspendedSettings = await this.#routines?.suspendSettings();
    if (transaction.suspendedSettings && this.#savepoints.length > 1) {
      // One of the application's stored functions changed a setting, possibly inside a nested savepoint. That savepoint
      // is needed to undo the change, so reapply the settings and keep the transaction current.
      transaction.savedSettings = true;
      this.settings.resume(transaction);
      return false;
    }

    transaction.counters = undefined;
    this.#vacate();
    return true;
  }

  /** Frees the connection for the next transaction. */
  #vacate(): void {
    if (this.#savepoints.length > 0) this.#releaseSavepoints(0);
    this.#current = undefined;
    this.turns.progress++;
    this.onVacate?.();
  }

  /** Records that another transaction is reading, and can see the current transaction's uncommitted writes. */
  noteReader(): void {
    for (const scope of this.#savepoints) scope.seenByReader ||= scope.transaction.written;
  }

  failOverlap(problem: string): Error {
    return this.turns.failures.fail("rollback-only", overlapMessage(problem));
  }

  /** Whether the whole branch will be rolled back, in which case its connection may no longer accept statements. */
  get #doomed(): boolean {
    return Boolean(this.branch.lost || this.turns.failures.failure) || !this.branch.isRunning;
  }

  /** Ends a scope and keeps its work. */
  async commit(scope: Scope): Promise<void> {
    const { transaction } = scope;
    if (scope.parent) {
      if (this.#savepoints.includes(scope)) this.#releaseSavepoints(this.#savepoints.indexOf(scope));
      return;
    }

    this.commits.commit(transaction);
    this.#started.delete(transaction);
    if (transaction !== this.#current) return;

    try {
      if (!this.#doomed) await this.#checkCommit(transaction);

      // After a simple autocommit SELECT, SharedReads takes over the savepoint, so that the next SELECT can reuse it.
      if (this.#sharedReads?.isOpen) {
        this.#sharedReads.leave();
        this.#savepoints.length = 0;
      } else {
        if (this.#savepoints.length > 0) this.#releaseSavepoints(0);
        this.#routines?.restoreSettings();
      }
    } finally {
      this.#vacate();
    }
  }

  /**
   * Fails the run if the transaction wrote despite being read-only, or if its writes could cause a lost update.
   *
   * Suppose that local transaction A reads a row, local transaction B updates it and commits, and A then writes the
   * row. At a strict isolation level, the database would reject A's write. In a branch, A and B share one database
   * transaction, so the library must do the check: B's commit marks A as `stale`, and a stale transaction must not
   * commit writes.
   */
  async #checkCommit(transaction: LocalTransaction): Promise<void> {
    const earlierReaders = [...this.#started].filter((other) => other.firstStatement < transaction.lastStatement);
    // If the dialect has read-only savepoints, the database has already rejected any write in a read-only transaction.
    const mustNotWrite = transaction.mode.readOnly && !this.branch.dialect.setReadOnly;
    const matters = transaction.stale || mustNotWrite || earlierReaders.length > 0;
    if (!matters || !(await this.hasWritten(transaction))) return;

    if (mustNotWrite) {
      const message = named(
        "read-with-side-effects",
        "a read-only local transaction wrote data; make it and its session read-write",
      );
      throw this.turns.failures.fail("rollback-only", message);
    }
    if (transaction.stale && (await this.branch.preventsLostUpdates())) {
      throw this.failOverlap(
        "one wrote between another's read and commit, which could lose an update despite the isolation level",
      );
    }
    for (const reader of earlierReaders) reader.stale = true;
  }

  /** Ends a scope and undoes its work. */
  async rollBack(scope: Scope): Promise<void> {
    scope.rolledBack = true;
    scope.transaction.keptWrites = scope.earlierWrites;
    scope.transaction.work = scope.earlierWork;
    if (!scope.parent && !scope.failed && scope.transaction.onlyLocked) this.releasedLocks = true;
    await this.#undo(scope);
  }

  /** Rolls back to the scope's savepoint and releases it. A scope without a savepoint has nothing to undo. */
  async #undo(scope: Scope): Promise<void> {
    const { branch } = this;
    if (!scope.parent) {
      this.#started.delete(scope.transaction);
      this.settings.forget(scope.transaction);
    }

    const index = this.#savepoints.indexOf(scope);
    if (index < 0) return;

    // Another transaction may have read the writes that are now being undone, which is a dirty read.
    if (scope.seenByReader) {
      this.turns.failures.forbidSuccess(overlapMessage("one was rolled back after another may have read its writes"));
    }
    this.statements.subtransactions.rollBack(this.#depthOf(index));
    try {
      if (!this.#doomed) await branch.step(`ROLLBACK TO SAVEPOINT concordat_${index}`);
    } finally {
      this.#releaseSavepoints(index);
      if (!scope.parent) this.#vacate();
    }
  }
}
