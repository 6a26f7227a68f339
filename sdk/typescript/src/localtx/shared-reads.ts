// In PostgreSQL, every statement outside a local transaction needs a savepoint, because an error would otherwise abort
// the branch. That costs a round trip. So consecutive plain reads share one savepoint, until the branch writes.
//
// A view can hide a write in a plain read, which the rollback after a later read's error would undo. While the branch
// has written nothing else, the database can tell whether that has happened.

import type { SharedSavepoints } from "../branch/dialect.js";
import type { Statement } from "./sqltext/sqltext.js";
import type { Statements } from "./statement.js";

/** The savepoint of the latest plain reads of one request. */
export class SharedReads {
  /** The number of plain reads that have used the open savepoint. */
  #reads = 0;
  /** Takes back the end of that savepoint, and returns true, unless another statement has followed it. */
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

  /** Whether it runs in a savepoint that an earlier read has used. */
  get isShared(): boolean {
    return this.#reads > 1;
  }

  /** Precedes each statement that gets a savepoint, and reports whether it can use that of the previous one. */
  async join(statement: Statement, isAlone: boolean): Promise<boolean> {
    const { statements } = this;
    const mayShare = isAlone && statement.isPlainRead;
    const reopen = this.#reopen;
    this.#reopen = undefined;
    this.#hasFailed = false;

    // A local transaction is the remedy for a read that writes, so later reads must not assume that it has not.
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

  /** After an error of the driver, such as its own timeout, the statement may still be running. No read follows it here. */
  noteFailure(): void {
    this.#hasFailed = true;
  }

  /** Follows a plain read that has not been rolled back. The savepoint ends before the next statement, unless that joins. */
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

  /** Asks whether anything has written in the branch, also in a savepoint that was rolled back. */
  async hasWritten(): Promise<boolean> {
    const hasWritten = await this.database.branchHasWritten();
    this.statements.writes = hasWritten ? "some" : "none";
    return hasWritten;
  }
}
