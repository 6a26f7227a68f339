// Splits SQL into tokens, so that a keyword in a literal or a comment is not mistaken for a command.

import type { Syntax } from "../../branch/dialect.js";

export interface Token {
  /** A `word` is a keyword, a number or an unquoted identifier. A `name` is a quoted identifier. */
  kind: "word" | "name" | "string" | "parameter" | "symbol";
  /** A word in lower case, a name or string without its quotes, a parameter's number, or the symbol itself. */
  text: string;
}

type Rule = [kind: Token["kind"] | "skip", pattern: RegExp];

const WORD: Rule = ["word", /[\w\u0080-\uffff][\w$\u0080-\uffff]*/y];
const SYMBOL: Rule = ["symbol", /::|:=|./sy];

/** The first matching rule applies. The token's text is the last capture group, or else the whole match. */
const RULES: Record<Syntax, Rule[]> = {
  postgres: [
    ["skip", /[ \t-\r]+|--[^\n\r]*/y],
    ["string", /e'([^'\\]*(?:(?:\\.|'')[^'\\]*)*)'?/isy],
    WORD,
    ["string", /'([^']*(?:''[^']*)*)'?/y],
    ["name", /"([^"]*(?:""[^"]*)*)"?/y],
    ["parameter", /\$(\d+)/y],
    ["string", /(\$[\w\u0080-\uffff]*\$)(.*?)(?:\1|$)/sy],
    SYMBOL,
  ],
  mysql: [
    ["skip", /[ \t-\r]+|(?:#|--(?=\s|$))[^\n]*/y],
    WORD,
    // The server executes the content of /*! … */, so only its delimiters are skipped.
    ["skip", /\/\*M?!\d*|\*\/(?!\*)|\/\*.*?(?:\*\/|$)/sy],
    ["string", /'([^'\\]*(?:(?:\\.|'')[^'\\]*)*)'?/sy],
    ["string", /"([^"\\]*(?:(?:\\.|"")[^"\\]*)*)"?/sy],
    ["name", /`([^`]*(?:``[^`]*)*)`?/y],
    SYMBOL,
  ],
};

export function tokenize(sql: string, syntax: Syntax): Token[] {
  const tokens: Token[] = [];
  let position = 0;

  while (position < sql.length) {
    if (syntax === "postgres" && sql.startsWith("/*", position)) {
      position = endOfNestedComment(sql, position);
      continue;
    }

    for (const [kind, pattern] of RULES[syntax]) {
      pattern.lastIndex = position;
      const text = pattern.exec(sql)?.at(-1);
      if (text === undefined) continue;

      if (kind !== "skip") tokens.push({ kind, text: kind === "word" ? text.toLowerCase() : text });
      position = pattern.lastIndex;
      break;
    }
  }
  return tokens;
}

function endOfNestedComment(sql: string, start: number): number {
  let depth = 0;
  for (const delimiter of sql.slice(start).matchAll(/\/\*|\*\//g)) {
    depth += delimiter[0] === "/*" ? 1 : -1;
    if (depth === 0) return start + delimiter.index + 2;
  }
  return sql.length;
}

/** Returns the text of a word or symbol, or "?" for any other token, so that quoted text never matches a keyword. */
export function keyword(token: Token | undefined): string {
  return token?.kind === "word" || token?.kind === "symbol" ? token.text : "?";
}

/** Joins each token's `keyword` with single spaces, for matching against a pattern. */
export function outline(tokens: Token[]): string {
  return tokens.map(keyword).join(" ");
}

/** Splits at semicolons, except those in a function body of the form BEGIN ATOMIC … END. */
export function splitCommands(tokens: Token[]): Token[][] {
  let command: Token[] = [];
  const commands = [command];
  let inBody = false;

  for (const token of tokens) {
    const [previous, word] = [keyword(command.at(-1)), keyword(token)];
    if (previous === "begin" && word === "atomic" && keyword(command[0]) === "create") inBody = true;
    if (word === "end" && (previous === ";" || previous === "atomic")) inBody = false;

    if (word === ";" && !inBody) {
      command = [];
      commands.push(command);
    } else {
      command.push(token);
    }
  }
  return commands.filter((command) => command.length > 0);
}

/** Returns the arguments of the function call whose opening parenthesis is at index `open`. */
export function argumentsAt(tokens: Token[], open: number): Token[][] {
  const list: Token[][] = [[]];
  let depth = 0;

  for (const token of tokens.slice(open + 1)) {
    const word = keyword(token);
    if (word === "(" || word === "[") depth++;
    if ((word === ")" || word === "]") && --depth < 0) break;

    if (word === "," && depth === 0) list.push([]);
    else list.at(-1)?.push(token);
  }
  return list;
}
