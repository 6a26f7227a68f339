// Node's drivers have no transaction API. Applications and ORMs send BEGIN, COMMIT and the like as text.

import { outline, type Token } from "./token.js";

/** From the weakest to the strictest. */
const ISOLATION_LEVELS = ["read uncommitted", "read committed", "repeatable read", "serializable"] as const;
export type IsolationLevel = (typeof ISOLATION_LEVELS)[number];

export function isStricter(level: IsolationLevel, other: IsolationLevel): boolean {
  return ISOLATION_LEVELS.indexOf(level) > ISOLATION_LEVELS.indexOf(other);
}

/** Checks an option, whose value becomes part of a statement. */
export function checkIsolation(level: IsolationLevel | undefined): void {
  if (level !== undefined && !ISOLATION_LEVELS.includes(level)) {
    throw new TypeError(`isolation must be one of "${ISOLATION_LEVELS.join('", "')}"; got "${level}"`);
  }
}

/** Returns the strictest level that a text names. MariaDB and MySQL also write them with a hyphen. */
export function isolationIn(text: string): IsolationLevel | undefined {
  const words = text.toLowerCase().replace(/[\s-]+/g, " ");
  return ISOLATION_LEVELS.findLast((level) => words.includes(level));
}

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

export function parseControl(tokens: Token[]): Control | undefined {
  const words = outline(tokens);

  for (const [command, pattern] of PATTERNS) {
    const match = pattern.exec(words);
    if (!match) continue;

    const mode: Mode = {};
    if (words.includes("isolation level")) mode.isolation = isolationIn(words);
    if (/read (only|write)/.test(words)) mode.readOnly = words.includes("read only");
    return { command, savepoint: match.groups?.name && tokens.at(-1)?.text, mode };
  }
  return undefined;
}
