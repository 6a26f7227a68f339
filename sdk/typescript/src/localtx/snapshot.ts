// In MariaDB and MySQL, each transaction at REPEATABLE READ gets its own snapshot. Inside a branch, however, the
// application's own ("local") transactions are savepoints in one real transaction, so they all share the first
// snapshot. A later local transaction could then miss rows that it would normally see. This file detects that case.

import type { Branch } from "../branch/branch.js";
import type { Statement } from "./sqltext/sqltext.js";
import type { LocalTransaction } from "./transaction.js";

/** Prevents a local transaction from silently inheriting an earlier one's snapshot, across all calls on a branch. */
export class Snapshot {
  /** The transaction whose statement may have established the snapshot. */
  #firstReader?: LocalTransaction;

  constructor(private readonly branch: Branch) {}

  /**
   * Fails the run if the transaction would read from an older transaction's snapshot.
   *
   * At REPEATABLE READ, the first non-locking read establishes the snapshot for the whole branch. Suppose a handler
   * looks up its user, and then begins a transaction that locks a flight and counts its bookings. The count would miss
   * any bookings that were committed since the lookup, despite the lock.
   *
   * The library cannot tell whether the code depends on a fresh snapshot, so the application must choose. Declaring
   * READ COMMITTED gives every read current data, and declaring REPEATABLE READ accepts the shared snapshot.
   */
  async check(statement: Statement, transaction: LocalTransaction): Promise<void> {
    const { branch } = this;
    if (!branch.dialect.sharesSnapshot || !(statement.traits.has("write") || statement.isQuery)) return;

    // Writes and locking reads work on the latest rows, so they do not establish the snapshot.
    if (!this.#firstReader) {
      if (!statement.onlyModifiesRows && !statement.isLockingRead) this.#firstReader = transaction;
      return;
    }

    // `scope.isolation` is the level that the application declared, and `isolation()` is the level in effect.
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
