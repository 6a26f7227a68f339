// The last stage before an application statement reaches the driver. It records what the statement may have done, such
// as writing rows or changing the session. The library later uses these facts to decide whether the branch must be
// prepared, and whether its connection can safely return to the pool.

import type { Branch } from "../branch/branch.js";
import { conflictOf, isRefusedCommit } from "../branch/sql-error.js";
import { Snapshot } from "./snapshot.js";
import { type Statement, UNKNOWN_SETTING } from "./sqltext/sqltext.js";

/** Sends the application's statements on one branch, and tracks their effects across all calls. */
export class Statements {
  readonly snapshot: Snapshot;
  /**
   * Whether the branch has written. "unknown" means that the database must be asked. The value stays "none" only while
   * the branch runs nothing but simple, successful SELECTs in autocommit mode, and none of its calls writes or is
   * rolled back. shared-reads.ts relies on this.
   */
  writes: "none" | "unknown" | "some" = "none";
  /** The number of local transactions and autocommit statements that appeared to write. */
  subtransactions = 0;
  /** The session's read-only default may have changed since the branch began. */
  readOnlyMayDiffer = false;
  /** A statement has changed the session in a way that cannot be undone at the end of its call. */
  irreversibleChange = false;
  /** Called before each statement that looks like a write. It may throw to reject the statement. */
  admitWrite?: () => void;

  constructor(readonly branch: Branch) {
    this.snapshot = new Snapshot(branch);
  }

  noteMayHaveWritten(): void {
    if (this.writes === "none") this.writes = "unknown";
  }

  /** Sends an application statement. Conflicts are recorded here, before an ORM can wrap or swallow the error. */
  async execute<T>(statement: Statement, query: () => Promise<T>): Promise<T> {
    const { traits, localSettings, sessionSettings } = statement;
    const { branch } = this;
    const { rollbackUndoesSettings } = branch.dialect;
    if (traits.has("write") && !statement.isLockingRead) this.admitWrite?.();
    await branch.protocol.keepLocks?.(statement.changesSessionLocks);
    await branch.step();

    const hasUnknownSetting = [...localSettings, ...sessionSettings].includes(UNKNOWN_SETTING);
    this.irreversibleChange ||= rollbackUndoesSettings ? hasUnknownSetting : traits.has("session");
    const namesReadOnly = hasUnknownSetting || sessionSettings.includes("default_transaction_read_only");
    this.readOnlyMayDiffer ||= traits.has("session") && (!rollbackUndoesSettings || namesReadOnly);
    branch.mayHaveRead ||= !statement.onlyModifiesRows;
    if (traits.has("write")) branch.writeStatements++;
    if (traits.has("write")) this.writes = "some";
    else if (!statement.isPlainRead) this.noteMayHaveWritten();
    branch.seemsWritten ||= traits.has("write");
    branch.dirtySession ||= traits.has("session");
    branch.ownLockTimeout ||= traits.has("own-wait") && (traits.has("session") || localSettings.length > 0);

    try {
      const result = await branch.send(query);
      branch.modifiedRows ||= statement.modifiesRows;
      return result;
    } catch (cause) {
      branch.seemsWritten = true;
      this.noteMayHaveWritten();

      const conflict = conflictOf(cause);
      const expected = conflict === "lock-timeout" && (traits.has("own-wait") || branch.ownLockTimeout);
      if (conflict && !expected) {
        branch.causedFailure = true;
        branch.scope.failures.failConflict(conflict, cause);
      }

      if (isRefusedCommit(cause)) {
        const message = "a statement tried to commit, as DDL does implicitly; run it before or after the transaction";
        branch.lost = branch.scope.failures.fail("rollback-only", message, { cause });
      }
      throw cause;
    }
  }
}
