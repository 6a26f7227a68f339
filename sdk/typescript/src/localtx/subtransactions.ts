// Each savepoint that writes is a subtransaction, and the database caches only some for each transaction.

import type { Statements } from "./statement.js";
import type { LocalTransaction } from "./transaction.js";

/** Counts a local transaction at its first write, and reports whether that has filled the cache. */
export function countSubtransaction(statements: Statements, transaction: LocalTransaction): boolean {
  if (transaction.isSubtransaction) return false;

  transaction.isSubtransaction = true;
  return ++statements.subtransactions === statements.branch.dialect.cachedSubtransactions;
}

/** The warning for a route or a transaction function that writes in many local transactions. */
export function subtransactionsWarning(subject: string): string {
  return (
    `${subject} has made 64 or more subtransactions in PostgreSQL, because each write outside a local transaction needs a savepoint. ` +
    "That slows down the snapshots of other sessions, above all on standbys. Put one local transaction around the loop, or send a batch"
  );
}
