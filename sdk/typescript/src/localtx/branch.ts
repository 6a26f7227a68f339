import type { Branch } from "../branch/branch.js";
import { Scheduler } from "./overlap.js";
import { Savepoints } from "./savepoint.js";
import type { Session, SharedConnection } from "./session.js";
import type { Statements } from "./statement.js";
import type { Turns } from "./turns.js";

/**
 * A branch as one request uses it. A held branch gets a new one for each call, so that the connections of an earlier
 * handler stay with their ended request.
 */
export class LocalBranch implements SharedConnection {
  readonly branch: Branch;
  readonly savepoints: Savepoints;
  readonly scheduler: Scheduler;
  /** The connections that the application holds. All of them share that of the branch. */
  readonly sessions = new Set<Session>();

  constructor(
    statements: Statements,
    readonly turns: Turns,
  ) {
    this.branch = statements.branch;
    this.savepoints = new Savepoints(statements, turns);
    this.scheduler = new Scheduler(this.savepoints, turns);
    turns.sessionsOfBranches.push(this.sessions);
  }

  /** A connection that the application has not released has changed the state of the database session. */
  get hasChangedState(): boolean {
    return [...this.sessions].some((session) => session.changedState);
  }

  /** Ends the local transactions that are still open, and records a failure if the branch must not commit. */
  async endWork(): Promise<void> {
    const rollbackError = await this.#abandonTransactions();

    // An earlier statement may have lost the branch too, and the application may have caught that error.
    const lost = this.branch.lost ?? rollbackError;
    const { failures } = this.turns;
    if (!lost || failures.failure) return;

    if (this.branch.hasEarlierCalls) failures.failConflict("lost-hold", lost);
    else failures.fail("rollback-only", "a branch cannot commit", { cause: lost });
  }

  /** Rolls back the open transaction of every session, also after an error. Returns the first error. */
  async #abandonTransactions(): Promise<Error | undefined> {
    let firstError: Error | undefined;
    for (const session of this.sessions) {
      try {
        await session.abandonTransaction();
      } catch (error) {
        firstError ??= error as Error;
      }
    }
    return firstError;
  }
}
