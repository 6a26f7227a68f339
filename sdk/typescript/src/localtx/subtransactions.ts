// In PostgreSQL, each savepoint that writes is a subtransaction. The server caches only 64 of them per transaction, and
// exceeding that slows down other sessions.

import { named, type Problem } from "../wire/errors.js";
import type { Statements } from "./statement.js";
import type { LocalTransaction } from "./transaction.js";

/** Counts a local transaction on its first write. Returns true if the cache is full, with the calls of a hold. */
export function countSubtransaction(statements: Statements, transaction: LocalTransaction): boolean {
  if (transaction.isSubtransaction) return false;

  transaction.isSubtransaction = true;
  const { depth, dialect } = statements.branch;
  return ++statements.subtransactions + depth >= (dialect.cachedSubtransactions ?? Number.POSITIVE_INFINITY);
}

/** The warning for a route or a transaction function that writes in many local transactions. */
export function subtransactionsWarning(subject: string): Problem {
  return named(
    "many-subtransactions",
    `${subject} created 64 or more subtransactions in PostgreSQL, because each write outside a local transaction ` +
      "needs a savepoint. That slows down snapshots in other sessions, especially on standbys. Put one local " +
      "transaction around the loop, or send a batch",
  );
}
