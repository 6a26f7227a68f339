// Finds how a command of MariaDB or MySQL reaches rows, as specified by sdk/testdata/accesses.json.

import { keyword, type Token } from "./token.js";

/**
 * - `read`: may read from the snapshot.
 * - `lock`: locks the rows that it reads, and at REPEATABLE READ the gaps between them.
 * - `insert`: adds given rows.
 * - `search`: updates or deletes matching rows of one table, and locks in the same way.
 * - `join`: writes with a subquery or a join, whose rows only REPEATABLE READ is sure to lock.
 */
export type Access = "read" | "lock" | "insert" | "search" | "join";

// These patterns match a command's outline, with a space at its end and without its leading parentheses.
const NO_ROWS = /^(show|get|use|savepoint|release|rollback) /;
const WRITE = /^((insert|replace|update|delete) |with .* \) (update|delete) )/;
const QUERY = /^(select|with|values|table|do|set(?! statement)) /;
const NESTED = / (select|table) /;
const JOIN = / (straight_)?join |^(update|delete)( (?!(set|where|order|returning) )\S+)* , /;
const LOCK = / (for (update|share)|in share mode) /;
const TABLE = /(^| )(from|table) /;

/** The words that may precede a parenthesis in a query that reads no table. */
const TABLELESS = /^(connection_id|database|found_rows|last_insert_id|lastval|nextval|now|row_count|select|version)$/;

export function findAccesses(tokens: Token[], outline: string): Access[] {
  const words = `${outline.replace(/^(\( )+/, "")} `;
  if (NO_ROWS.test(words)) return [];

  const nests = NESTED.test(words);
  if (WRITE.test(words)) {
    if (nests || words.startsWith("with ") || JOIN.test(words)) return ["join"];
    return /^(insert|replace) /.test(words) ? ["insert"] : ["search"];
  }

  const locks = LOCK.test(words);
  if (!QUERY.test(words) || (locks && nests)) return ["read", "lock"]; // FOR UPDATE does not extend to a subquery
  if (locks) return ["lock"];
  return TABLE.test(words) || mayCallStoredFunction(tokens) ? ["read"] : [];
}

function mayCallStoredFunction(tokens: Token[]): boolean {
  return tokens.some((token, i) => {
    const isCall = (token.kind === "word" || token.kind === "name") && keyword(tokens[i + 1]) === "(";
    return isCall && (keyword(tokens[i - 1]) === "." || !TABLELESS.test(keyword(token)));
  });
}
