// In PostgreSQL, every autocommit statement needs a savepoint, because an error would otherwise abort the whole branch.
// Each savepoint costs a round trip, so consecutive "plain reads" share one. A plain read is a query that takes no row
// locks and calls only well-known built-in functions.
//
// After each plain read, the RELEASE of its savepoint is queued but not sent. If the next statement is another plain
// read, the RELEASE is removed from the queue, and the savepoint stays open.
//
// Sharing carries a risk. Suppose that the first read selects from a view whose function inserts an audit row, and the
// second read fails. Rolling back the shared savepoint also removes the audit row, which the application believes is
// committed. After such a rollback, the library therefore asks the database whether the branch has ever written, and
// fails the run if it has. That check cannot tell which statement wrote, so reads stop sharing savepoints once the
// branch is known to have written.

import type { SharedSavepoints } from "../branch/dialect.js";
import type { Statement } from "./sqltext/sqltext.js";
import type { Statements } from "./statement.js";

/** Tracks the savepoint shared by a request's most recent plain reads. */
export class SharedReads {
  /** The number of plain reads that have used the open savepoint. */
  #reads = 0;
  /** Cancels the queued release of the savepoint. Returns false if another statement has been issued since. */
  #reopen?: () => boolean;
  #hasFailed = false;

  constructor(
    private readonly statements: Statements,
    private readonly database: SharedSavepoints,
  ) {}

  /** Whether the current statement is a plain read outside a local transaction. */
  get isOpen(): boolean {
    return this.#reads > 0;
  }

  /** Whether the current statement runs in a savepoint that an earlier read has used. */
  get isShared(): boolean {
    return this.#reads > 1;
  }

  /**
   * Called before each statement that needs a savepoint. Returns whether the previous read's savepoint is reused.
   * `isAutocommit` means that the statement is outside a local transaction.
   */
  async join(statement: Statement, isAutocommit: boolean): Promise<boolean> {
    const { statements } = this;
    const mayShare = isAutocommit && statement.isPlainRead;
    const reopen = this.#reopen;
    this.#reopen = undefined;
    this.#hasFailed = false;

    // Even a SELECT can write, for example through a view, and users are advised to run such a SELECT in a local
    // transaction. Every local transaction therefore counts as a possible write. Otherwise the library could blame the
    // write on the plain reads that follow.
    if (!isAutocommit) statements.noteMayHaveWritten();

    // Reuse the savepoint if its RELEASE can still be cancelled and the branch has not written. If `writes` is
    // "unknown", ask the database, and queue the RELEASE again if there was a write.
    if (mayShare && statements.writes !== "some" && reopen?.()) {
      if (statements.writes === "none" || !(await this.hasWritten())) {
        this.#reads++;
        return true;
      }
      this.#deferEnd();
    }

    this.#reads = mayShare ? 1 : 0;
    return false;
  }

  /** Prevents reuse of the savepoint after a driver error such as a timeout, which may leave the read running. */
  noteFailure(): void {
    this.#hasFailed = true;
  }

  /** Queues the savepoint's release after a plain read that was not rolled back. The next `join` may cancel it. */
  leave(): void {
    const reopen = this.#deferEnd();
    if (!this.#hasFailed) this.#reopen = reopen;
  }

  /**
   * Queues the RELEASE, preceded by any SQL needed to detect or undo a setting that the reads changed through a
   * function. Returns a function that removes these statements from the queue.
   */
  #deferEnd(): () => boolean {
    return this.statements.branch.deferRevocably(
      ...this.database.endOfReads(this.isShared),
      "RELEASE SAVEPOINT concordat_0",
    );
  }

  /** Asks the database whether the branch has written, including in savepoints that were rolled back. */
  async hasWritten(): Promise<boolean> {
    const hasWritten = await this.database.branchHasWritten();
    this.statements.writes = hasWritten ? "some" : "none";
    return hasWritten;
  }
}
