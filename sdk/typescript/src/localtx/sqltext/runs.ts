// Finds runs of values, columns and CASE arms. They make up most of a long statement, and say nothing about it.

import type { Syntax } from "../../branch/dialect.js";

const SPACE = "[ \\t\\n\\r]*";
const VALUE = String.raw`${SPACE}(?:\?|\$\d+|-?\d+(?:\.\d+)?|'[^'\\]*'|null|true|false|default)${SPACE}`;
const ROW = String.raw`${SPACE}\(${VALUE}(?:,${VALUE}){0,100}\)${SPACE}`;

// A name that touches a dot or follows AS is never a keyword. These words are left to the tokenizer nevertheless, so
// that a statement's traits do not depend on the length of a list.
const NOTABLE =
  "delete|from|insert|into|(?:straight_)?join|lock|nowait|order|returning|select|set|table|update|using|where";
const WORD = String.raw`(?!(?:${NOTABLE})\b)[a-z_]\w*`;

/** The patterns that may follow a token, by its text. Their upper bounds limit the memory of a match. */
type Runs = Map<string, RegExp[]>;

/** Two or more values or rows in the middle of a list. A single one could be the second argument of set_config. */
const VALUES = new RegExp(`(?:(?:${VALUE}|${ROW}),){2,50}`, "iy");
export const VALUE_RUNS = [VALUES];

function allRuns(nameQuote: string): Runs {
  const name = String.raw`(?:${nameQuote}\w+${nameQuote}|${WORD})`;
  const column = String.raw`${SPACE}${name}\.${name}`;
  const columns = `(?:${column}(?: as ${name})?,){2,50}`;

  // The arms of a bulk update, except for the last.
  const arms = String.raw`(?: \(${column} =${VALUE}\) then ${VALUE}(?<= )when(?= \()){1,50}`;
  return new Map([
    [",", [VALUES, new RegExp(columns, "iy")]],
    ["when", [new RegExp(arms, "iy")]],
  ]);
}

const ALL_RUNS = { postgres: allRuns('"'), mysql: allRuns("`") };
const ONLY_VALUES: Runs = new Map([[",", VALUE_RUNS]]);

export function runsFor(sql: string, syntax: Syntax): Runs {
  // Every item matters in the arguments of set_config, and in the modes of a transaction.
  return /set_config|^\s*(set|begin|start)\b/i.test(sql) ? ONLY_VALUES : ALL_RUNS[syntax];
}

export function endOfRuns(sql: string, start: number, patterns: RegExp[]): number {
  let end = start;
  for (const pattern of patterns) {
    for (pattern.lastIndex = end; pattern.test(sql);) end = pattern.lastIndex;
  }
  return end;
}
