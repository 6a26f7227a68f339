// Enforces read-only local transactions in databases that cannot make a savepoint read-only (MariaDB and MySQL).
//
// The application's own transactions run as savepoints inside one real transaction, so its START TRANSACTION READ ONLY
// never reaches the database. The library must reject writes itself.

import type { Dialect } from "../branch/dialect.js";
import { readOnlyError } from "../branch/sql-error.js";
import type { Statement } from "./sqltext/sqltext.js";
import type { Statements } from "./statement.js";
import type { LocalTransaction } from "./transaction.js";

/** Applies the session's read-only default to a local transaction. The database does so only for real transactions. */
export async function applyReadOnlyDefault(statements: Statements, transaction: LocalTransaction): Promise<void> {
  const { branch, readOnlyMayDiffer } = statements;
  const query = branch.dialect.selectReadOnlyDefault;
  const isFirstStatement = transaction.firstStatement === transaction.lastStatement;
  if (query && readOnlyMayDiffer && isFirstStatement) transaction.mode.readOnly ??= (await branch.step(query)) === "1";
}

/** Rejects an explicit write with the database's usual error. Writes by stored functions are caught at the commit. */
export function checkReadOnly(dialect: Dialect, transaction: LocalTransaction, statement: Statement): void {
  if (dialect.setReadOnly || !transaction.mode.readOnly || !statement.modifiesRows) return;

  throw readOnlyError();
}
