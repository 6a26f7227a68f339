// Splits SQL into tokens, so that a keyword in a literal or a comment is not mistaken for a command.

import type { Syntax } from "../../branch/dialect.js";
import { endOfRuns, runsFor, VALUE_RUNS } from "./runs.js";

export interface Token {
  /**
   * A `word` is a keyword, a number or an unquoted identifier. A `name` is a quoted identifier. An `unclosed` token is
   * the rest of the text, from a quote without a partner.
   */
  kind: "word" | "name" | "string" | "parameter" | "symbol" | "unclosed";
  /** A word in lower case, a name or string without its quotes, a parameter's number, or the symbol itself. */
  text: string;
  /** The positions of its first character, and of the one after its last. */
  start: number;
  end: number;
  /** The token's quote, if that follows a backslash whose meaning depends on the session's mode. */
  disputedQuote?: string;
}

/** The quotes within which a backslash is an escape character. */
export type Escaping = "" | "'" | `'"`;

type Rule = [kind: Token["kind"] | "skip", pattern: RegExp];

const WORD: Rule = ["word", /[\w\u0080-\uffff][\w$\u0080-\uffff]*/y];
const SYMBOL: Rule = ["symbol", /::|:=|./sy];

/** No keyword is this long, but a hexadecimal literal can be far longer. */
const LONGEST_KEYWORD = 64;

/** The escapes of a PostgreSQL string. The others, such as \x61, stay as they are, and no valid name contains them. */
const ESCAPE = /''|\\['"\\nrt]/g;
const ESCAPED_SPACES: Record<string, string> = { "\\n": "\n", "\\r": "\r", "\\t": "\t" };

function quoted(quote: string, escaping: Escaping, suffix = ""): RegExp {
  const plain = escaping.includes(quote) ? `[^${quote}\\\\]*` : `[^${quote}]*`;
  const escaped = escaping.includes(quote) ? `\\\\.|${quote}${quote}` : quote + quote;
  return new RegExp(`${quote}(${plain}(?:(?:${escaped})${plain})*)${quote}${suffix}`, "sy");
}

function postgresRules(escaping: Escaping): Rule[] {
  return [
    ["skip", /[ \t-\r]+|--[^\n\r]*/y],
    ["string", /e'([^'\\]*(?:(?:\\.|'')[^'\\]*)*)'/isy],
    WORD,
    ["string", quoted("'", escaping)],
    ["name", quoted('"', "")],
    ["unclosed", /['"].*/sy],
    ["parameter", /\$(\d+)/y],
    ["string", /(\$[\w\u0080-\uffff]*\$)(.*?)(?:\1|$)/sy],
    SYMBOL,
  ];
}

function mysqlRules(escaping: Escaping): Rule[] {
  return [
    ["skip", /[ \t-\r]+|(?:#|--(?![!-\uffff]))[^\n]*/y],
    WORD,
    ["skip", /\/\*M?!\d*|\/\*.*?(?:\*\/|$)/sy], // the server executes the content of /*! … */
    ["string", quoted("'", escaping)],
    ["name", quoted('"', escaping, "(?=\\s*\\()")], // a function's name, with ANSI_QUOTES
    ["string", quoted('"', escaping)],
    ["name", quoted("`", "")],
    ["unclosed", /['"`].*/sy],
    SYMBOL,
  ];
}

function forEachEscaping(rules: (escaping: Escaping) => Rule[]): Record<Escaping, Rule[]> {
  return { "": rules(""), "'": rules("'"), "'\"": rules(`'"`) };
}

/** The first matching rule applies. The token's text is the last capture group, or else the whole match. */
const RULES = { postgres: forEachEscaping(postgresRules), mysql: forEachEscaping(mysqlRules) };

const CLAUSES = new Set(["select", "from", "by", "returning"]);

/** Unless `keepsRows` is set, a row or a subquery is dropped if it repeats the previous one. */
export function tokenize(sql: string, syntax: Syntax, escaping: Escaping, keepsRows = false): Token[] {
  const rules = RULES[syntax][escaping];
  const runs = runsFor(sql, syntax);
  const hasBackslash = sql.includes("\\");
  const tokens: Token[] = [];
  const opened: number[] = []; // the indexes of the open parentheses
  let row = 0; // the index of the parenthesis that was closed last
  let constantsMatter = keepsRows; // they do in the arguments of set_config
  let hasFrom = false;
  let listsTables = false; // a list of qualified tables looks like a run of columns
  let inExecutable = false; // inside /*! … */
  let position = 0;

  while (position < sql.length) {
    if (sql[position] === " ") {
      position++;
      continue;
    }
    if (syntax === "postgres" && sql.startsWith("/*", position)) {
      position = endOfNestedComment(sql, position);
      continue;
    }
    if (inExecutable && sql.startsWith("*/", position)) {
      inExecutable = false;
      position += 2;
      continue;
    }

    for (const [kind, pattern] of rules) {
      pattern.lastIndex = position;
      const text = pattern.exec(sql)?.at(-1);
      if (text === undefined) continue;

      if (kind === "skip") {
        inExecutable ||= text.startsWith("/*!") || text.startsWith("/*M!");
      } else {
        const disputedQuote = hasBackslash
          ? disputedQuoteOf(sql.slice(position, pattern.lastIndex), syntax)
          : undefined;
        const value = kind === "string" && syntax === "postgres" ? unescaped(text, sql[position], escaping) : text;
        tokens.push({
          kind,
          text: kind === "word" ? text.toLowerCase() : value,
          start: position,
          end: pattern.lastIndex,
          disputedQuote,
        });
      }
      position = pattern.lastIndex;

      const word = kind === "skip" ? "" : keyword(tokens.at(-1));
      if (word === "(") {
        opened.push(tokens.length - 1);
        constantsMatter ||= tokens.at(-2)?.text.toLowerCase() === "set_config";
      }
      if (word === ")") {
        row = opened.pop() ?? 0;
        listsTables = hasFrom;
      }
      if (CLAUSES.has(word)) {
        listsTables = word === "from";
        hasFrom ||= listsTables;
      }
      if (word === "," && !constantsMatter && repeatsPreviousRow(tokens, row)) tokens.length = row;

      const following = listsTables && word === "," ? VALUE_RUNS : runs.get(word);
      if (following) position = endOfRuns(sql, position, following);
      break;
    }
  }
  return tokens;
}

/** Returns the value of a PostgreSQL string, which may be the body of a DO block. `opening` is its first character. */
function unescaped(text: string, opening: string | undefined, escaping: Escaping): string {
  if (opening === "$") return text;
  if (opening === "'" && escaping === "") return text.replaceAll("''", "'");
  return text.replace(ESCAPE, (sequence) => ESCAPED_SPACES[sequence] ?? sequence.slice(1));
}

/** Reports whether the tokens end with a row and a comma, which differ from those before them only in constants. */
function repeatsPreviousRow(tokens: Token[], start: number): boolean {
  const length = tokens.length - start;
  if (start < length || keyword(tokens.at(-2)) !== ")") return false;

  // From the end, the comparison stops within the shorter row, however deeply the other is nested.
  for (let i = tokens.length - 1; i >= start; i--) {
    if (!areAlike(tokens[i], tokens[i - length])) return false;
  }
  return true;
}

function areAlike(first: Token | undefined, second: Token | undefined): boolean {
  if (!first || first.kind !== second?.kind || first.disputedQuote !== second.disputedQuote) return false;
  if (first.text === second.text) return keyword(first) !== ";";
  return first.kind === "string" || first.kind === "parameter" || /^\d+$/.test(keyword(first) + keyword(second));
}

function disputedQuoteOf(source: string, syntax: Syntax): string | undefined {
  const quote = source[0];
  const followsMode = quote === "'" || (quote === '"' && syntax === "mysql");
  return followsMode && source.replaceAll("\\\\", "").includes(`\\${quote}`) ? quote : undefined;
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

/** Returns an identifier in lower case, or "" for any other token. */
export function identifier(token: Token | undefined): string {
  return token?.kind === "word" || token?.kind === "name" ? token.text.toLowerCase() : "";
}

/** Joins each token's `keyword` with single spaces, for matching against a pattern. */
export function outline(tokens: Token[]): string {
  return tokens.map((token) => keyword(token).slice(0, LONGEST_KEYWORD)).join(" ");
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

/** Returns the names of the functions that a command calls. */
export function functionsIn(tokens: Token[]): Set<string> {
  const functions = new Set<string>();
  for (const [i, token] of tokens.entries()) {
    if (keyword(token) === "(") functions.add(identifier(tokens[i - 1]));
  }
  return functions;
}

/** The indexes of an expression's first token, and of the one after its last. */
export type Range = [start: number, end: number];

/** Yields the arguments of each call of a function, with a nested call before the one that contains it. */
export function* callsOf(name: string, tokens: Token[]): Generator<Range[]> {
  const opened: { isCall: boolean; start: number; list: Range[] }[] = [];

  for (const [i, token] of tokens.entries()) {
    const word = keyword(token);
    const group = opened.at(-1);
    if (word === "(" || word === "[") {
      opened.push({ isCall: word === "(" && identifier(tokens[i - 1]) === name, start: i + 1, list: [] });
    } else if (group && (word === "," || word === ")" || word === "]")) {
      group.list.push([group.start, i]);
      group.start = i + 1;
      if (word === ",") continue;

      opened.pop();
      if (group.isCall) yield group.list;
    }
  }
}
