// Recognizes "plain reads": PostgreSQL queries that are very unlikely to have side effects. An autocommit statement
// normally gets its own savepoint, but consecutive plain reads share one to save round trips. The test cases in
// sdk/testdata/plain-reads.json apply to the libraries in all languages.

import { keyword, type Token } from "./token.js";

/** The keywords, types and built-in functions that may precede an opening parenthesis. */
export const PLAIN_WORDS = new Set(
  `abs all and any array array_agg as avg between bool_and bool_or by case cast char character coalesce concat
  count cube date_trunc decimal dense_rank distinct else escape except exists extract filter from greatest group
  grouping having ilike in intersect join json_agg json_build_array json_build_object jsonb_agg
  jsonb_build_array jsonb_build_object lateral least length like limit lower materialized max min not now nullif
  numeric offset on or over plainto_tsquery rank rollup round row row_number select sets setweight some
  statement_timestamp string_agg substring sum then timestamp to_json to_jsonb to_tsquery to_tsvector trim
  ts_rank union unnest upper using values varchar varying websearch_to_tsquery when where with zone`.split(/\s+/),
);

/** Reports whether a PostgreSQL command is a query that creates no table and calls only harmless built-ins. */
export function isPlainQuery(command: Token[]): boolean {
  const words = command.map(keyword);
  const first = words.find((word) => word !== "(") ?? "";
  if (!["select", "with", "values", "table"].includes(first) || words.includes("into")) return false;

  return command.every((token, i) => {
    const mayBeCall = words[i + 1] === "(" && (token.kind === "word" || token.kind === "name");
    if (!mayBeCall) return true;

    // count() and pg_catalog.count() are built in, but a function in another schema, such as app.count(), is not.
    const isBuiltIn = words[i - 1] !== "." || (words[i - 2] === "pg_catalog" && words[i - 3] !== ".");
    return isBuiltIn && PLAIN_WORDS.has(keyword(token));
  });
}
