// Parses transaction control statements. Node's drivers have no transaction API, so applications and ORMs send BEGIN,
// COMMIT and similar commands as SQL text.

import { ISOLATION_LEVELS, type IsolationLevel, isolationIn } from "../../branch/isolation.js";
import { outline, type Token } from "./token.js";

export interface Mode {
  isolation?: IsolationLevel;
  readOnly?: boolean;
}

/** A statement that only controls a transaction. */
export interface Control {
  command: "BEGIN" | "SET" | "COMMIT" | "ROLLBACK" | "SAVEPOINT" | "RELEASE";
  savepoint?: string;
  mode: Mode;
}

// The patterns match a statement's outline: its lowercased words and symbols, separated by single spaces.
const MODE = `isolation level (?:${ISOLATION_LEVELS.join("|")})|read only|read write|(?:not )?deferrable|with consistent snapshot`;
const MODES = `(?:(?: ,)? (?:${MODE}))*`;
const NAME = "(?<name>\\S+)";
const NOISE = "(?: work| transaction)?";
const PATTERNS: [Control["command"], RegExp][] = [
  ["BEGIN", new RegExp(`^(?:begin${NOISE}|start transaction)${MODES}$`)],
  ["SET", new RegExp(`^set transaction${MODES}$`)],
  ["COMMIT", new RegExp(`^(?:commit|end)${NOISE}$`)],
  ["ROLLBACK", new RegExp(`^(?:rollback|abort)${NOISE}(?: to(?: savepoint)? ${NAME})?$`)],
  ["SAVEPOINT", new RegExp(`^savepoint ${NAME}$`)],
  ["RELEASE", new RegExp(`^release(?: savepoint)? ${NAME}$`)],
];

/** Parses the tokens of one command. Returns undefined unless it is a control statement that can be emulated. */
export function parseControl(tokens: Token[]): Control | undefined {
  const words = outline(tokens);

  for (const [command, pattern] of PATTERNS) {
    const match = pattern.exec(words);
    if (!match) continue;

    // mysql2 replaces a question mark with a value, even within quotes.
    const name = match.groups?.name ? tokens.at(-1) : undefined;
    if (name?.kind === "parameter" || name?.text.includes("?")) return undefined;

    const mode: Mode = {};
    if (words.includes("isolation level")) mode.isolation = isolationIn(words);
    if (/read (only|write)/.test(words)) mode.readOnly = words.includes("read only");
    return { command, savepoint: name?.text, mode };
  }
  return undefined;
}
