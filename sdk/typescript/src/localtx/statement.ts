// This module is the last stage before an application statement reaches the driver. It records what the statement may
// have done, such as writing rows or changing the session. The library later uses these facts to decide whether the
// branch must be prepared, and whether its connection can safely return to the pool.

import type { Branch } from "../branch/branch.js";
import { conflictOf, isInvalidSql, isRefusedCommit } from "../branch/sql-error.js";
import { named } from "../wire/errors.js";
import { ReadWaits } from "./read-waits.js";
import { Snapshot } from "./snapshot.js";
import { type Statement, UNKNOWN_SETTING } from "./sqltext/sqltext.js";
import { Subtransactions } from "./subtransactions.js";

/** Sends the application's statements on one branch, and tracks their effects across all calls. */
export class Statements {
  /** Detects a local transaction that would inherit an outdated snapshot in MariaDB or MySQL. */
  readonly snapshot: Snapshot;
  readonly readWaits: ReadWaits;
  readonly subtransactions = new Subtransactions();
  /** Whether the session's read-only default may have changed since the branch began. */
  readOnlyMayDiffer = false;
  /**
   * Whether a statement has changed the session in a way that the library cannot revert. If so, the next call in a hold
   * is rejected, because it would inherit the change.
   */
  irreversibleChange = false;
  /** Called before each statement that looks like a write. It may throw to reject the statement. */
  admitWrite?: () => void;

  constructor(readonly branch: Branch) {
    this.snapshot = new Snapshot(branch);
    this.readWaits = new ReadWaits(branch);
  }

  /** Sends an application statement. Conflicts are recorded here, before an ORM can wrap or swallow the error. */
  async execute<T>(statement: Statement, query: () => Promise<T>, mayCarry = false): Promise<T> {
    const { traits, localSettings, sessionSettings } = statement;
    const { branch } = this;
    const { rollbackUndoesSettings } = branch.dialect;
    if (traits.has("write") && !statement.isLockingRead) this.admitWrite?.();

    // Preserve advisory locks until the global commit, and then send the queued commands, such as SAVEPOINT.
    await branch.protocol.keepLocks?.(statement.changesSessionLocks);
    const finish = await branch.stepBefore(query, mayCarry);

    // Record changes to the session. In PostgreSQL (`rollbackUndoesSettings`), the library can restore any setting
    // whose name it knows. In MariaDB and MySQL, it does not know what a SET has changed, so it assumes that the change
    // is irreversible.
    const hasUnknownSetting = [...localSettings, ...sessionSettings].includes(UNKNOWN_SETTING);
    this.irreversibleChange ||= rollbackUndoesSettings ? hasUnknownSetting : traits.has("session");
    const namesReadOnly = hasUnknownSetting || sessionSettings.includes("default_transaction_read_only");
    this.readOnlyMayDiffer ||=
      traits.has("session") && (rollbackUndoesSettings ? namesReadOnly : /only/i.test(statement.text));

    // Record reads and writes now, because even a statement that fails may have had an effect.
    branch.effects.queried ||= !statement.onlyModifiesRows;
    if (traits.has("write")) branch.effects.writeStatements++;
    branch.call.wrote ||= traits.has("write");
    branch.call.countersAtBegin = undefined;
    branch.dirtySession ||= traits.has("session");
    branch.call.ownLockTimeout ||= traits.has("own-wait") && (traits.has("session") || localSettings.length > 0);

    if (branch.dialect.syntax === "postgres" && !branch.effects.changedRows) branch.effects.texts.add(statement.text);

    branch.call.statementSent = performance.now();
    try {
      const result = await branch.send(finish);
      branch.failIfSlow(performance.now() - branch.call.statementSent);
      branch.effects.changedRows ||= statement.modifiesRows;
      if (traits.has("default-wait")) {
        branch.call.ownLockTimeout = false;
        branch.protocol.limitLockWaits?.();
      }
      branch.scope.failures.invalidSql = undefined;
      return result;
    } catch (cause) {
      branch.call.wrote = true;

      branch.invalidSql = isInvalidSql(cause) ? {} : undefined;
      branch.scope.failures.invalidSql = branch.invalidSql;

      // A conflict fails the whole run. The exception is a lock timeout that the application asked for, as with NOWAIT
      // (the `own-wait` trait), because the application expects to handle that error.
      const conflict = conflictOf(cause);
      const expected = conflict === "lock-timeout" && (traits.has("own-wait") || branch.call.ownLockTimeout);
      if (conflict && !expected) {
        branch.causedFailure = true;
        branch.scope.failures.failConflict(conflict, cause);
      }

      if (isRefusedCommit(cause)) {
        const message = named(
          "transaction-control",
          "a statement tried to commit, as DDL does implicitly; run it before or after the " + "transaction",
        );
        branch.lost = branch.scope.failures.fail("rollback-only", message, { cause });
      }
      if (!expected) branch.failIfSlow(performance.now() - branch.call.statementSent);
      throw cause;
    }
  }
}
