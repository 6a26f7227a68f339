// Recognizes "plain reads": queries that are very unlikely to have side effects. Such a read can be repeated, in order
// to test whether it must wait. In PostgreSQL, consecutive ones also share a savepoint. The test cases in
// sdk/testdata/plain-reads.json and read-waits.json apply to the libraries in all languages.

import type { Syntax } from "../../branch/dialect.js";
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

/** The same in MariaDB and MySQL. */
export const MYSQL_PLAIN_WORDS = new Set(
  `abs against all and any as avg between bin_to_uuid binary by case cast ceil char char_length coalesce
  concat concat_ws convert convert_tz count curdate current_date current_timestamp date date_add
  date_format date_sub datediff datetime day decimal dense_rank distinct else escape except exists
  extract field find_in_set floor from from_unixtime greatest group_concat having hex if ifnull in index
  instr intersect isnull join json_array json_arrayagg json_contains json_extract json_length
  json_object json_unquote key lateral least left length like limit locate lower match max min month not
  now nullif on or over partition rank replace right round row row_number select some substr substring
  sum then timestamp timestampdiff trim unhex union unix_timestamp upper using utc_timestamp uuid_to_bin
  when where year`.split(/\s+/),
);

/** Reports whether a command is a query that creates no table and calls only harmless built-ins. */
export function isPlainQuery(command: Token[], syntax: Syntax): boolean {
  const isPostgres = syntax === "postgres";
  const words = command.map(keyword);
  const first = words.find((word) => word !== "(") ?? "";
  if (!["select", "with", "values", "table"].includes(first) || words.includes("into")) return false;
  if (!isPostgres && words.includes("@")) return false;

  return command.every((token, i) => {
    const mayBeCall = words[i + 1] === "(" && (token.kind === "word" || token.kind === "name");
    if (!mayBeCall) return true;

    // count() and pg_catalog.count() are built in, but a function in another schema, such as app.count(), is not.
    const isBuiltIn = words[i - 1] !== "." || (isPostgres && words[i - 2] === "pg_catalog" && words[i - 3] !== ".");
    return isBuiltIn && (isPostgres ? PLAIN_WORDS : MYSQL_PLAIN_WORDS).has(keyword(token));
  });
}
