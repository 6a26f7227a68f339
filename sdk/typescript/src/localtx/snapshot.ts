// In MariaDB and MySQL, each transaction at REPEATABLE READ gets its own snapshot. Inside a branch, however, the
// application's own ("local") transactions are savepoints in one real transaction, so they all share the first
// snapshot. A later local transaction could then miss rows that it would normally see. This file detects that case.

import type { Branch } from "../branch/branch.js";
import type { Statement } from "./sqltext/sqltext.js";
import type { LocalTransaction } from "./transaction.js";

/** Prevents a local transaction from silently inheriting an earlier one's snapshot, across all calls on a branch. */
export class Snapshot {
  /** The transaction whose statement may have fixed the snapshot. */
  #firstReader?: LocalTransaction;

  constructor(private readonly branch: Branch) {}

  /**
   * Fails the run if the transaction would read from an older transaction's snapshot.
   *
   * At REPEATABLE READ, the first non-locking read fixes the snapshot for the whole branch. However, a transaction that
   * locks a row and then reads expects a snapshot taken after the lock. The library cannot tell whether the code relies
   * on that, so the application must declare an isolation level.
   */
  async check(statement: Statement, transaction: LocalTransaction): Promise<void> {
    const { branch } = this;
    if (!branch.dialect.sharesSnapshot || !(statement.traits.has("write") || statement.isQuery)) return;

    if (!this.#firstReader) {
      if (!statement.onlyModifiesRows && !statement.isLockingRead) this.#firstReader = transaction;
      return;
    }

    const inheritsSnapshot = !transaction.singleStatement && transaction !== this.#firstReader;
    if (!inheritsSnapshot || branch.scope.isolation === "repeatable read") return;
    if ((await branch.isolation()) !== "repeatable read") return;

    const owner = branch.held ? "the whole service" : "the route or the transaction function";
    throw branch.scope.failures.fail(
      "rollback-only",
      "at REPEATABLE READ, this local transaction would use the snapshot of an earlier read, and miss what was committed since; " +
        `give ${owner} the option isolation: "read committed", or "repeatable read" to share that snapshot`,
    );
  }
}
