// This directory emulates the application's own "local transactions" with savepoints inside a branch.
//
// Existing handlers begin, commit and roll back their own transactions, but nothing may really commit until the cluster
// has decided. A request therefore uses one real transaction per database, the branch, and each local transaction
// becomes a savepoint in it.
//
// For example, a handler saves an order, and then tries to redeem a coupon but changes its mind. PostgreSQL receives:
//
//   the application         the database
//   BEGIN                   SAVEPOINT concordat_0
//   INSERT INTO orders      INSERT INTO orders
//   COMMIT                  RELEASE SAVEPOINT concordat_0
//   BEGIN                   SAVEPOINT concordat_0
//   UPDATE coupons          UPDATE coupons
//   ROLLBACK                ROLLBACK TO SAVEPOINT concordat_0; RELEASE SAVEPOINT concordat_0
//
// When the handler responds, the branch is prepared with the order but without the coupon update.
//
// A savepoint is not quite a transaction: it has no snapshot or isolation level of its own, its SET LOCAL outlives it,
// and two savepoints cannot be rolled back independently. The code here either hides each difference or fails the run.
//
// A statement passes through four files:
//
// 1. session.ts intercepts BEGIN and COMMIT.
// 2. overlap.ts waits for the connection.
// 3. savepoint.ts sets savepoints.
// 4. statement.ts sends the statement.
//
// See docs/design/libraries/localtx.md.

import type { Branch } from "../branch/branch.js";
import { named } from "../wire/errors.js";
import { LastValues } from "./last-values.js";
import { Scheduler } from "./overlap.js";
import { Savepoints } from "./savepoint.js";
import type { Session, SharedConnection } from "./session.js";
import type { Statements } from "./statement.js";
import type { Turns } from "./turns.js";

/**
 * One request's view of a branch. A held branch gets a new LocalBranch for each call, so that connections left over
 * from an earlier handler stay tied to their finished request.
 */
export class LocalBranch implements SharedConnection {
  readonly branch: Branch;
  readonly savepoints: Savepoints;
  readonly scheduler: Scheduler;
  readonly lastValues: LastValues;
  /** The connections that the application has checked out. In reality, they all share the branch's connection. */
  readonly sessions = new Set<Session>();
  releasedInTransaction = false;

  /** `statements` lasts as long as the branch. `turns` is the request's mutex, and tracks its work in progress. */
  constructor(
    statements: Statements,
    readonly turns: Turns,
  ) {
    this.branch = statements.branch;
    this.savepoints = new Savepoints(statements, turns);
    this.scheduler = new Scheduler(this.savepoints, turns);
    this.lastValues = new LastValues(this.branch, this.sessions);
    turns.sessionsOfBranches.push(this.sessions);
  }

  /** Whether any connection that is still checked out has changed the database session's state. */
  get hasChangedState(): boolean {
    return [...this.sessions].some((session) => session.changedState);
  }

  /** Ends the local transactions that are still open, and records a failure if the branch must not commit. */
  async endWork(): Promise<void> {
    const rollbackError = await this.#abandonTransactions();

    // An earlier statement may also have broken the branch, with an error that the application caught.
    const lost = this.branch.lost ?? rollbackError;
    const { failures } = this.turns;
    if (!lost || failures.failure) return;

    // If the branch contained earlier calls of a hold, report a conflict, so that a retry can redo those calls.
    if (this.branch.hasEarlierCalls) failures.failConflict("lost-hold", lost);
    else failures.fail("rollback-only", named("connection-lost", "a branch cannot commit"), { cause: lost });
  }

  /** Rolls back every session's open transaction, continuing after errors. Returns the first error. */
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
