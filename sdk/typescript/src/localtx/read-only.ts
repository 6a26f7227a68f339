// Enforces read-only local transactions in databases that cannot make a savepoint read-only (MariaDB and MySQL).
//
// The application's own transactions run as savepoints inside one real transaction, so its START TRANSACTION READ ONLY
// never reaches the database. The library must reject writes itself.

import type { Dialect } from "../branch/dialect.js";
import { readOnlyError } from "../branch/sql-error.js";
import type { Statement } from "./sqltext/sqltext.js";
import type { Statements } from "./statement.js";
import type { LocalTransaction } from "./transaction.js";

/**
 * Makes a local transaction read-only if the session defaults to that mode, and the transaction did not choose its own.
 * The database applies the default only to real transactions.
 */
export async function applyReadOnlyDefault(statements: Statements, transaction: LocalTransaction): Promise<void> {
  const { branch, readOnlyMayDiffer } = statements;
  const query = branch.dialect.selectReadOnlyDefault;
  const isFirstStatement = transaction.firstStatement === transaction.lastStatement;

  // The query costs a round trip, so send it only if a SET may have changed the default since the branch began.
  if (query && readOnlyMayDiffer && isFirstStatement) transaction.mode.readOnly ??= (await branch.step(query)) === "1";
}

/** Rejects an explicit write with the database's usual error. Writes by stored functions are caught at the commit. */
export function checkReadOnly(dialect: Dialect, transaction: LocalTransaction, statement: Statement): void {
  // A database that has `setReadOnly` (PostgreSQL) enforces the mode itself.
  if (dialect.setReadOnly || !transaction.mode.readOnly || !statement.modifiesRows) return;

  throw readOnlyError();
}
