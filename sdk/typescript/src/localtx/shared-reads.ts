// In PostgreSQL, every autocommit statement needs a savepoint, because an error would otherwise abort the whole branch.
// Each savepoint costs a round trip, so consecutive "plain reads" share one until the branch first writes. A plain read
// is a query that takes no row locks and calls only well-known built-in functions.
//
// Sharing carries a risk: a plain read can still write, for example through a view. If a later read fails, rolling back
// the shared savepoint undoes that write too. The database can detect this, but only while the branch has made no other
// writes.

import type { SharedSavepoints } from "../branch/dialect.js";
import type { Statement } from "./sqltext/sqltext.js";
import type { Statements } from "./statement.js";

/** Tracks the savepoint shared by a request's most recent plain reads. */
export class SharedReads {
  /** The number of plain reads that have used the open savepoint. */
  #reads = 0;
  /** Cancels the queued release of the savepoint. Returns false if another statement has followed it. */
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
   * `isAlone` means that the statement is outside a local transaction.
   */
  async join(statement: Statement, isAlone: boolean): Promise<boolean> {
    const { statements } = this;
    const mayShare = isAlone && statement.isPlainRead;
    const reopen = this.#reopen;
    this.#reopen = undefined;
    this.#hasFailed = false;

    // Assume that any local transaction may write. The library's error message advises users to put a SELECT with side
    // effects in a transaction, and that write must not be attributed to the plain reads that follow.
    if (!isAlone) statements.noteMayHaveWritten();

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

  /** Stops sharing the savepoint. After a driver error such as a timeout, the statement may still be running. */
  noteFailure(): void {
    this.#hasFailed = true;
  }

  /** Queues the savepoint's release after a plain read that was not rolled back. The next `join` may cancel it. */
  leave(): void {
    const reopen = this.#deferEnd();
    if (!this.#hasFailed) this.#reopen = reopen;
  }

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
