// Finds the tables of writes and the shapes of reads, as specified by sdk/testdata/read-waits.json.

import { hash } from "node:crypto";
import { Reader } from "./quoting.js";
import { identifier, keyword, splitCommands, type Token } from "./token.js";

const VERBS = new Set(["insert", "update", "delete", "merge", "replace"]);
const MODIFIERS = new Set(["low_priority", "high_priority", "delayed", "ignore", "into", "only"]);
const COLLECTS_ROWS = new Set(["group", "group_concat", "distinct", "join", "over"]);
const CONSTANT_WORD = /^(\d|(null|true|false|default)$)/;

// These patterns match a text's tokens, joined by spaces, with "?" for each constant and parameter.
const DECORATED = /(?:- )?\?(?: \. \?)?(?: :: \w+)?/g;
const VALUES = /\?(?: , \?)+/g;
const ROWS = /\( \? \)(?: , \( \? \))+/g;

/** A plain read that is a single command. */
export class Read {
  constructor(private readonly tokens: Token[]) {}

  shape(): string {
    return shapeOf(this.tokens);
  }

  names(): Set<string> {
    return identifiersIn(this.tokens);
  }

  get hasFrom(): boolean {
    return this.tokens.some((token) => keyword(token) === "from");
  }

  /** Whether it has a construct for which MySQL may fill an internal temporary table. */
  get mayUseTemporaryTable(): boolean {
    const words = this.tokens.map(keyword);
    return words.indexOf("select") !== words.lastIndexOf("select") || words.some((word) => COLLECTS_ROWS.has(word));
  }

  /** The position after the last token, which is before any final semicolon. */
  get end(): number {
    return this.tokens.at(-1)?.end ?? 0;
  }
}

/** Returns the same for texts that differ only in comments, constants and the lengths of their lists. */
export function shapeOf(tokens: Token[]): string {
  const text = tokens.map((token) => (isConstant(token) ? "?" : token.text)).join(" ");
  return hash("sha1", text.replace(DECORATED, "?").replace(VALUES, "?").replace(ROWS, "( ? )"), "base64");
}

export function identifiersIn(tokens: Token[]): Set<string> {
  return new Set(tokens.filter((token) => identifier(token) && !isConstant(token)).map(identifier));
}

function isConstant({ kind, text }: Token): boolean {
  return kind === "string" || kind === "parameter" || (kind === "word" && CONSTANT_WORD.test(text));
}

/** Returns the entries of `Statement.targets` for one command of the text `sql`. */
export function findTargets(tokens: Token[], sql: string): [target: string, table: string][] {
  const isParenthesis = (token: Token) => keyword(token) === "(" || keyword(token) === ")";
  const verbs = keyword(tokens[0]) === "with" ? tokens.flatMap((token, i) => (isParenthesis(token) ? i + 1 : [])) : [0];

  return verbs
    .filter((verb) => VERBS.has(keyword(tokens[verb])))
    .map((verb) => targetAfter(tokens, verb))
    .filter((parts) => parts.length > 0)
    .map((parts) => {
      const spelled = parts.map(({ kind, text, start, end }) => (kind === "word" ? text : sql.slice(start, end)));
      return [spelled.join("."), identifier(parts.at(-1))];
    });
}

/** Returns the parts of the name that follows a verb. */
function targetAfter(tokens: Token[], verb: number): Token[] {
  let i = verb + 1;
  if (keyword(tokens[verb]) === "delete") {
    // MySQL's aliases precede FROM.
    for (; keyword(tokens[i]) !== "from"; i++) {
      if (!identifier(tokens[i]) && ![",", ".", "*"].includes(keyword(tokens[i]))) return [];
    }
    i++;
  }
  while (MODIFIERS.has(keyword(tokens[i]))) i++;

  const parts: Token[] = [];
  for (let part = tokens[i]; part && identifier(part); part = tokens[i]) {
    parts.push(part);
    if (keyword(tokens[i + 1]) !== ".") break;
    i += 2;
  }
  return parts;
}

/** Adds a locking clause to a plain read of MariaDB or MySQL, and to each of its subqueries. */
export function lockingForm(sql: string, clause: string): string {
  const [tokens = []] = splitCommands(new Reader("mysql").read(sql, true));
  const beginsQuery = (index: number) => ["select", "with"].includes(keyword(tokens[index]));

  const ends: number[] = [];
  const opened: boolean[] = []; // for each open parenthesis, whether it encloses a query
  let previousEnd = 0;
  for (const [i, token] of tokens.entries()) {
    if (keyword(token) === "(") opened.push(beginsQuery(i + 1));
    if (keyword(token) === ")" && opened.pop()) ends.push(previousEnd);
    previousEnd = token.end;
  }
  if (beginsQuery(0)) ends.push(previousEnd);

  return [0, ...ends].map((start, i) => sql.slice(start, ends[i])).join(` ${clause}`);
}
