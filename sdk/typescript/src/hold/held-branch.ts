// Lets several calls to a service share one database transaction (a held branch), so that each call sees the writes of
// the earlier ones. The calls must otherwise stay separate: a failed call undoes only its own writes, and no call
// inherits another's session settings, such as a tenant or role.

import type { Branch } from "../branch/branch.js";
import { isStricter } from "../branch/isolation.js";
import type { BranchScope } from "../branch/scope.js";
import { LocalBranch } from "../localtx/branch.js";
import { Statements } from "../localtx/statement.js";
import type { Turns } from "../localtx/turns.js";
import { named } from "../wire/errors.js";

/** A branch that stays open between the calls of a run. Each call runs in its own savepoint, so it can be undone. */
export class HeldBranch {
  /** The object through which the current call uses the branch. Each call gets a new one. */
  local: LocalBranch;

  /** What the application's statements have done to the branch, across all calls. */
  readonly #statements: Statements;
  /**
   * The number (`branch.depth`) of the first call that released row locks too early, if any.
   *
   * Suppose a handler reads a balance with SELECT FOR UPDATE, rolls back its local transaction, and responds
   * successfully. PostgreSQL releases the lock at that rollback, but the caller believes that the row is still locked.
   * If the next call wrote the new balance, it could overwrite a concurrent update. Later writes are therefore
   * rejected.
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

  /**
   * Hands the branch to the next request. `scope` provides that request's options and deadline, and `turns` serializes
   * its statements.
   */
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
        named(
          "cannot-restore-setting",
          "an earlier call changed the database session in a way that cannot be undone, so this call would inherit its " +
            `tenant or role; ${branch.dialect.irreversibleChangeAdvice}`,
        ),
      );
    }

    this.passTo(scope, turns);
    branch.depth++;
    branch.setCallSavepoint();
  }

  /** Ends a successful call: restores the session's settings, and records whether the call wrote or released locks. */
  async endCall(): Promise<void> {
    const { branch } = this;
    await branch.ensureRunning(); // the next call's savepoint needs a transaction
    await branch.protocol.endCall?.();

    // `admitWrite` sees only the SQL text, but even a SELECT can write through a stored function. Ask the database.
    if (this.#lostLocksAt !== undefined && (await branch.protocol.callHasWritten?.())) throw this.#failLostLocks();
    await branch.noteHiddenWrites();

    // Released locks matter only at READ COMMITTED or below. At stricter levels, PostgreSQL prevents the lost update.
    const lostLocks = this.local.savepoints.releasedLocks && !isStricter(await branch.isolation(), "read committed");
    if (lostLocks) this.#lostLocksAt ??= branch.depth;
    branch.markParked();
  }

  #failLostLocks(): Error {
    return this.branch.scope.failures.fail(
      "rollback-only",
      named(
        "lock-released",
        "this write could lose an update: an earlier call did a locking read, such as FOR UPDATE, and then released " +
          "the lock by rolling back; commit in that handler, or give the whole service the option isolation: " +
          '"repeatable read"',
      ),
    );
  }

  /**
   * Undoes the writes and settings of the latest call, but keeps the transaction and its snapshot. If the rollback
   * fails, the connection is closed.
   */
  async rollBackCall(): Promise<void> {
    const { branch } = this;
    if (this.#lostLocksAt === branch.depth) this.#lostLocksAt = undefined;
    this.#statements.subtransactions.rollBack(branch.depth);

    try {
      if (branch.state === "not-begun") await branch.ensureRunning();
      await branch.step(`ROLLBACK TO ${branch.callSavepoint}`);
      await branch.protocol.endCall?.();
    } catch (cause) {
      branch.disconnect(cause);
    }
  }

  /**
   * Rolls back the latest call and also removes its savepoint, as if the call had never arrived. This is needed when a
   * response is lost, for example. The first call's savepoint is kept, because a held branch always has at least one.
   */
  async forgetCall(): Promise<void> {
    const { branch } = this;
    await this.rollBackCall();
    if (branch.depth === 1) return;

    branch.defer(`RELEASE ${branch.callSavepoint}`);
    branch.depth--;
  }
}
