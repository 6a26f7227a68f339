// A database without read-only savepoints cannot refuse the writes of a read-only local transaction. So the library does.

import type { Dialect } from "../branch/dialect.js";
import { readOnlyError } from "../branch/sql-error.js";
import type { Statement } from "./sqltext/sqltext.js";
import type { Statements } from "./statement.js";
import type { LocalTransaction } from "./transaction.js";

/** Gives a transaction the session's read-only default, which the database applies only when a real one begins. */
export async function applyReadOnlyDefault(statements: Statements, transaction: LocalTransaction): Promise<void> {
  const { branch, readOnlyMayDiffer } = statements;
  const query = branch.dialect.selectReadOnlyDefault;
  const isFirstStatement = transaction.firstStatement === transaction.lastStatement;
  if (query && readOnlyMayDiffer && isFirstStatement) transaction.mode.readOnly ??= (await branch.step(query)) === "1";
}

/** Throws the database's own error for a visible write. The commit of the transaction finds the hidden ones. */
export function checkReadOnly(dialect: Dialect, transaction: LocalTransaction, statement: Statement): void {
  if (dialect.setReadOnly || !transaction.mode.readOnly || !statement.modifiesRows) return;

  throw readOnlyError();
}
