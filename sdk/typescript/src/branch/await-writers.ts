// Calls PostgreSQL's routine await_writers, with the parameters of the application's read (L20).

import type { Query } from "./query.js";

/** The protocol allows 65,535, of which the call needs three. */
const MAX_PARAMETERS = 65_000;

export interface WaitFor {
  /** The read, without a final semicolon. */
  read: string;
  parameters: unknown;
  /** Empty for all tables of the read. */
  tables: string[];
  /** The longest wait, in ms. */
  limit: number;
  skipped?: readonly string[];
}

/** Waits until a read's result is current, and returns each writer that is still undecided. */
export async function awaitWriters(
  query: Query,
  { read, parameters, tables, limit, skipped = [] }: WaitFor,
): Promise<{ branch: string; table: string }[]> {
  const given = Array.isArray(parameters) ? parameters : [];
  const canBind = given.length <= MAX_PARAMETERS;
  const bound = canBind ? given : [];
  const n = bound.length;

  // The server infers the parameters' types from the read, which it does not run.
  const typed = n > 0 ? `WITH concordat_read AS (${read}\n) ` : "";
  const array = n > 0 ? `ARRAY[${bound.map((_, i) => `CAST($${i + 1} AS pg_catalog.text)`).join(", ")}]` : "'{}'";
  const call = `concordat.await_writers($${n + 1}, ${array}, $${n + 2}, ${limit}, $${n + 3})`;
  const values = [...bound, canBind ? read : null, tables.length > 0 ? tables : null, skipped];

  const rows = await query(`${typed}SELECT branch, table_name FROM ${call}`, { values, allColumns: true });
  return rows.map((row) => {
    const [branch = "", ...table] = row.split("\t");
    return { branch, table: table.join("\t") };
  });
}
