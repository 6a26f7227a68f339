// Lets several calls to a service share one database transaction (a held branch), so that each call sees the writes of
// the earlier ones. The calls must otherwise stay separate: a failed call undoes only its own writes, and no call
// inherits another's session settings, such as a tenant or role.

import type { Branch } from "../branch/branch.js";
import { isStricter } from "../branch/isolation.js";
import type { BranchScope } from "../branch/scope.js";
import { LocalBranch } from "../localtx/branch.js";
import { Statements } from "../localtx/statement.js";
import type { Turns } from "../localtx/turns.js";

/** A branch that stays open between the calls of a run. Each call runs in its own savepoint, so it can be undone. */
export class HeldBranch {
  /** The latest request's view of the branch. */
  local: LocalBranch;

  readonly #statements: Statements;
  /**
   * The savepoint depth of the first call that locked rows, as with SELECT FOR UPDATE, and then released them by
   * rolling back. The caller believes that the rows are still locked, so later writes are rejected to prevent a lost
   * update.
   */
  #lostLocksAt?: number;

  constructor(
    readonly branch: Branch,
    turns: Turns,
  ) {
    this.#statements = new Statements(branch);
    this.#statements.admitWrite = () => {
      if (this.#lostLocksAt !== undefined) throw this.#failLostLocks();
    };
    this.local = new LocalBranch(this.#statements, turns);
  }

  /** Gives the branch to its next request. */
  passTo(scope: BranchScope, turns: Turns): LocalBranch {
    this.branch.passTo(scope);
    this.local = new LocalBranch(this.#statements, turns);
    return this.local;
  }

  /** Starts a later call on the branch, inside a new savepoint. */
  beginCall(scope: BranchScope, turns: Turns): void {
    const { branch } = this;
    if (this.#statements.irreversibleChange) {
      throw scope.failures.fail(
        "rollback-only",
        "an earlier call changed the database session in a way that cannot be undone, so this call would inherit its " +
          "tenant or role; " +
          branch.dialect.irreversibleChangeAdvice,
      );
    }

    this.passTo(scope, turns);
    branch.depth++;
    branch.setCallSavepoint();
  }

  /** Ends a successful call. Afterwards, `branch.seemsWritten` also reflects writes made by stored functions. */
  async endCall(): Promise<void> {
    const { branch } = this;
    await branch.ensureRunning(); // the next call's savepoint needs a transaction
    await branch.protocol.endCall?.();

    // `admitWrite` rejects explicit writes, but a stored function may have written too.
    if (this.#lostLocksAt !== undefined && (await branch.protocol.callHasWritten?.())) throw this.#failLostLocks();
    await branch.noteHiddenWrites();

    // This call may have written through a view. Record that now, or localtx/shared-reads.ts would attribute the write
    // to a SELECT in a later call.
    if (branch.seemsWritten) this.#statements.noteMayHaveWritten();

    // The stricter levels prevent a lost update without the lock.
    const lostLocks = this.local.savepoints.releasedLocks && !isStricter(await branch.isolation(), "read committed");
    if (lostLocks) this.#lostLocksAt ??= branch.depth;
  }

  #failLostLocks(): Error {
    return this.branch.scope.failures.fail(
      "rollback-only",
      "this write could lose an update: an earlier call did a locking read, such as FOR UPDATE, and then released " +
        "the lock by rolling back; commit in that handler, or give the whole service the option isolation: " +
        '"repeatable read"',
    );
  }

  /** Undoes the writes and settings of the latest call, and keeps the snapshot. If that fails, the branch is lost. */
  async rollBackCall(): Promise<void> {
    const { branch } = this;
    if (this.#lostLocksAt === branch.depth) this.#lostLocksAt = undefined;
    this.#statements.noteMayHaveWritten(); // the database also remembers hidden writes that were rolled back

    try {
      if (branch.state === "new") await branch.ensureRunning();
      await branch.step(`ROLLBACK TO ${branch.callSavepoint}`);
      await branch.protocol.endCall?.();
    } catch (cause) {
      branch.sever(cause);
    }
  }

  /** Rolls back the latest call, and removes its savepoint unless it is the first. */
  async forgetCall(): Promise<void> {
    const { branch } = this;
    await this.rollBackCall();
    if (branch.depth === 1) return;

    branch.defer(`RELEASE ${branch.callSavepoint}`);
    branch.depth--;
  }
}
