// Whether \' ends a string depends on the session's mode. The text itself usually tells, because it is valid SQL in only
// one mode. Otherwise the library asks the server. See "Statement scanning" in docs/design/libraries/localtx.md.

import type { Syntax } from "../../branch/dialect.js";
import { type Escaping, keyword, type Token, tokenize } from "./token.js";

/** The queries for the mode that a `Reader` takes. */
export const SELECT_MODE: Record<Syntax, string> = {
  postgres: "SHOW standard_conforming_strings",
  mysql: "SELECT @@SESSION.sql_mode LIMIT 1",
};

/** The default is first. */
const ESCAPINGS: Record<Syntax, [Escaping, ...Escaping[]]> = { postgres: ["", "'"], mysql: [`'"`, "'", ""] };

/** How much of a text a server could execute. `PART` means the statements before a syntax error. */
const VALID = { NOTHING: 0, PART: 1, ALL: 2 };

/** Tokenizes SQL as the server will. */
export class Reader {
  /** Whether a text had several readings, and got the likeliest. */
  needsMode = false;
  /** Whether a text was invalid, unless one of its statements changes the mode for the next. */
  mayHideWrite = false;
  readonly #escapings: [Escaping, ...Escaping[]];

  constructor(
    private readonly syntax: Syntax,
    mode?: string,
  ) {
    this.#escapings = mode === undefined ? ESCAPINGS[syntax] : [escapingIn(mode)];
  }

  read(sql: string, keepsRows = false): Token[] {
    const usual = this.#escapings[0];
    const tokens = tokenize(sql, this.syntax, usual, keepsRows);
    if (!sql.includes("\\")) return tokens;

    const disputed = [...new Set(tokens.flatMap((token) => token.disputedQuote ?? []))];
    if (disputed.length === 0) return tokens;

    const others = this.#escapings.filter((each) => disputed.some((q) => each.includes(q) !== usual.includes(q)));
    const readings = [tokens, ...others.map((escaping) => tokenize(sql, this.syntax, escaping, keepsRows))];
    const validities = readings.map(validity);
    this.needsMode ||= validities.filter((each) => each > VALID.NOTHING).length > 1;
    this.mayHideWrite ||= !validities.includes(VALID.ALL);
    return readings[validities.indexOf(Math.max(...validities))] ?? tokens;
  }
}

function escapingIn(mode: string): Escaping {
  if (mode === "on" || mode.includes("NO_BACKSLASH_ESCAPES")) return "";
  return mode === "off" || mode.includes("ANSI_QUOTES") ? "'" : `'"`;
}

/** Looks for the signs of a wrong escaping: a quote without a partner, or a backslash outside a string. */
function validity(tokens: Token[]): number {
  let result = VALID.NOTHING;
  for (const [i, token] of tokens.entries()) {
    const word = keyword(token);
    const isStrayBackslash = word === "\\" && keyword(tokens[i + 1]) !== "n"; // \N is NULL in MariaDB
    if (isStrayBackslash || token.kind === "unclosed") return result;
    if (word === ";") result = VALID.PART;
  }
  return VALID.ALL;
}
