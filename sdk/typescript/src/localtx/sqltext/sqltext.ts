// Inspects the application's SQL before it is sent. Inside a distributed transaction, some statements must be emulated
// (COMMIT), some rejected (NOTIFY, which PostgreSQL cannot prepare), and some undone later (SET LOCAL). This file
// recognizes them by matching keywords; it is not a full parser.

import type { Syntax } from "../../branch/dialect.js";
import { type IsolationLevel, isolationIn } from "../../branch/isolation.js";
import { type Access, findAccesses } from "./access.js";
import { type Control, parseControl } from "./control.js";
import { isPlainQuery } from "./plain-read.js";
import { Reader } from "./quoting.js";
import { argumentsAt, keyword, outline, splitCommands, type Token } from "./token.js";

/**
 * A property of a statement, as defined by the cases in sdk/testdata/statements.json:
 *
 * - `control`: begins, ends or resets a transaction.
 * - `untracked-savepoint`: has a savepoint command among other commands, or with a parameter in its name.
 * - `notify`: uses NOTIFY or LISTEN.
 * - `advisory-lock`, `advisory-unlock`: acquires or releases a session-level advisory lock in PostgreSQL.
 * - `session-lock`: takes a lock that the library cannot keep until the global commit, such as GET_LOCK.
 * - `write`: may write or lock rows.
 * - `session`: changes the session's state, as SET does.
 * - `own-wait`: sets its own limit on lock waits, as NOWAIT does.
 * - `default-wait`: its last change of the lock timeout removes the application's limit, as RESET does.
 * - `reads-id`: reads LAST_INSERT_ID() in MariaDB and MySQL.
 * - `reads-sequence`: reads the session's last value of a sequence, as currval does.
 * - `generates-id`: calls a function that changes either, such as nextval. A write may change them too.
 * - `reads-diagnostics`: asks about the previous statement, as ROW_COUNT() does in MariaDB and MySQL.
 */
export type Trait =
  | "control"
  | "untracked-savepoint"
  | "notify"
  | "session-lock"
  | "advisory-lock"
  | "advisory-unlock"
  | "write"
  | "session"
  | "own-wait"
  | "default-wait"
  | "reads-id"
  | "reads-sequence"
  | "generates-id"
  | "reads-diagnostics";

/** Stands for a setting whose name or scope cannot be determined from the text. */
export const UNKNOWN_SETTING = "?";

// These patterns match a command's outline: its lowercased words and symbols, separated by spaces, with "?" for
// anything quoted. For example, the outline of SELECT 'a' FROM t is "select ? from t".
const CONTROL: Record<Syntax, RegExp> = {
  postgres:
    /^(begin|commit|end|abort|(start|prepare) transaction|rollback(?!( \w+)? to )|(close|reset|discard) all)( |$)/,
  mysql: /^(begin(?! not atomic)|commit|xa|start transaction|rollback(?!( \w+)? to ))( |$)/,
};
const SAVEPOINT = /^(savepoint|release|rollback( \w+)? to) /;
const READ = /^(\( )*(select|with|show|values|table|savepoint|release|rollback)\b/;
const WRITING_CLAUSE = / ((for|key) (update|share)|in share mode|into(?! @))( |$)/;
/**
 * In a query, DML begins only in or after a WITH clause, which may end with SEARCH … SET a or CYCLE … USING a.
 * Elsewhere, or before these symbols, its verb is the name of a function, a column or a variable.
 */
const NESTED_DML = /([()]| (set|using) \S+) ((insert|delete) (?![(),])|update (?![),]))/;
const SETTING = /^(set(?! (constraints|statement) )|reset|use) /;
const SETS_MYSQL_WAIT = / (?:innodb_)?lock_wait_timeout :?=( default\b| @ @ global )?/g;
/** The values with which an application gives up its own lock_timeout in PostgreSQL. */
const NO_LIMIT = /^\s*(default|[0.]+\s*[a-z]*)\s*$/;
const READS_ID = /\s(last_insert_id\b(?! \( [^)])|@ identity\b)/;
const READS_SEQUENCE = /\s((currval|lastval) \(|previous value for )/;
const GENERATES_ID = /\s((nextval|setval|last_insert_id) \( [^)]|next value for )/;
const READS_DIAGNOSTICS =
  /\s(found_rows|row_count) \(|@ (warning|error)_count\b|^show (count \( \* \) )?(warnings|errors)\b|^get /;
/** Special forms of SET, mapped to the setting that each one changes. */
const SETTING_ALIASES = {
  schema: "search_path",
  names: "client_encoding",
  "time zone": "timezone",
  "session authorization": "session_authorization",
};
/** The settings that SET SESSION CHARACTERISTICS can change. */
const CHARACTERISTICS = ["isolation", "read_only", "deferrable"].map((mode) => `default_transaction_${mode}`);

/**
 * Classifies a SQL string without running it. The string may contain several commands. The text can show that a
 * statement has side effects, but cannot rule them out: `SELECT debit(1)` looks like a read, but writes.
 */
export class Statement {
  readonly traits = new Set<Trait>();
  /** Set if the text is a single transaction control command, such as BEGIN, COMMIT or SAVEPOINT. */
  readonly control?: Control;
  /** Whether the first command is an INSERT, UPDATE, DELETE or REPLACE. */
  readonly modifiesRows: boolean;
  /** Whether every command is an INSERT, UPDATE, DELETE or REPLACE. */
  readonly onlyModifiesRows: boolean;
  /** Whether this is a write other than UPDATE, DELETE or a locking read. */
  readonly mayInsert: boolean;
  /** Whether the text starts with SELECT or WITH. */
  readonly isQuery: boolean;
  /** Whether the text is a single SELECT that acquires locks, such as SELECT FOR UPDATE. */
  readonly isLockingRead: boolean;
  /**
   * Whether this is a simple PostgreSQL query that may share a savepoint with adjacent queries. Even such a query can
   * write, if it reads a view that calls a function.
   */
  readonly isPlainRead: boolean;
  /** How the commands reach rows in MariaDB or MySQL, in order. */
  readonly accesses: Access[] = [];
  /** The PostgreSQL settings that the statement changes for the current transaction only. */
  readonly localSettings: string[] = [];
  /** The PostgreSQL settings that the statement changes for the session. */
  readonly sessionSettings: string[] = [];
  /** The isolation level that the statement sets for later transactions. */
  readonly isolation?: IsolationLevel;
  readonly #reader: Reader;

  constructor(
    readonly text: string,
    private readonly syntax: Syntax,
    private readonly parameters: unknown[] = [],
    mode?: string,
  ) {
    this.#reader = new Reader(syntax, mode);
    const commands = splitCommands(this.#reader.read(text));
    const [first = []] = commands;
    this.control = commands.length === 1 ? parseControl(first) : undefined;
    // MariaDB and MySQL ignore the case of a savepoint's name even if it is quoted.
    if (syntax === "mysql" && this.control?.savepoint) this.control.savepoint = this.control.savepoint.toLowerCase();
    this.isQuery = ["select", "with", "("].includes(keyword(first[0]));
    this.modifiesRows = modifiesRows(first);
    this.onlyModifiesRows = commands.every(modifiesRows);

    for (const command of commands) {
      const words = outline(command);
      if (CONTROL[syntax].test(words)) this.traits.add("control");
      if (!this.control && SAVEPOINT.test(words)) this.traits.add("untracked-savepoint");
      if (/ (nowait|wait \d+)( |$)/.test(words)) this.traits.add("own-wait");
      if (READS_ID.test(words)) this.traits.add("reads-id");
      if (READS_SEQUENCE.test(words)) this.traits.add("reads-sequence");
      if (GENERATES_ID.test(words)) this.traits.add("generates-id");

      // Nothing can come between the commands of one string, so only the first is at risk.
      if (syntax === "mysql" && command === first && READS_DIAGNOSTICS.test(words))
        this.traits.add("reads-diagnostics");

      const looksLikeRead = READ.test(words) && !WRITING_CLAUSE.test(words) && !NESTED_DML.test(words);
      if (!looksLikeRead && !SETTING.test(words)) this.traits.add("write");

      if (syntax === "postgres") this.#readPostgres(command);
      else this.#readMysql(command, words);
    }

    if (this.#reader.mayHideWrite) this.traits.add("write");

    // To keep an advisory lock until the global commit, the library acquires it a second time before the application
    // unlocks it. That is impossible if a single SQL string both locks and unlocks.
    if (this.traits.has("advisory-lock") && this.traits.has("advisory-unlock")) this.traits.add("session-lock");

    this.mayInsert =
      this.traits.has("write") && commands.some(([verb]) => !["select", "update", "delete"].includes(keyword(verb)));
    this.isLockingRead = this.traits.has("write") && commands.length === 1 && keyword(first[0]) === "select";
    this.isPlainRead =
      syntax === "postgres" && this.traits.size === 0 && commands.length > 0 && commands.every(isPlainQuery);
    if (this.traits.has("session") && /isolation/i.test(text)) this.isolation = isolationIn(text);
  }

  /** Whether the text has several readings, of which this describes the likeliest. */
  get needsMode(): boolean {
    return this.#reader.needsMode;
  }

  /** Returns the statement as a session reads it that has answered `SELECT_MODE` with `mode`. */
  inMode(mode: string | undefined): Statement {
    return new Statement(this.text, this.syntax, this.parameters, mode);
  }

  /** Whether the statement accesses rows, and in autocommit mode behaves at READ COMMITTED as at REPEATABLE READ. */
  get suitsReadCommitted(): boolean {
    return this.accesses.length > 0 && !this.accesses.includes("join");
  }

  /** Whether the statement acquires or releases a session-level advisory lock in PostgreSQL. */
  get changesSessionLocks(): boolean {
    return this.traits.has("advisory-lock") || this.traits.has("advisory-unlock");
  }

  /**
   * Scans the outline of a MariaDB or MySQL command. `:=` and `INTO @` assign user variables, which are session state.
   */
  #readMysql(tokens: Token[], words: string): void {
    this.accesses.push(...findAccesses(tokens, words));
    const isGetLock = (token: Token, i: number) => keyword(tokens[i + 1]) === "(" && /^get_lock$/i.test(token.text);
    if (/^lock tables? /.test(words) || tokens.some(isGetLock)) this.traits.add("session-lock");
    if (SETTING.test(words) || /@ \S+ :=| into @/.test(words)) this.traits.add("session");
    if (!words.startsWith("set ")) return;
    for (const [, toDefault] of words.matchAll(SETS_MYSQL_WAIT)) {
      this.#changeLockTimeout(toDefault !== undefined && !words.startsWith("set statement "));
    }
  }

  /** Scans one command, including the body of a DO block. */
  #readPostgres(tokens: Token[]): void {
    const isBlock = keyword(tokens[0]) === "do";

    for (const [i, token] of tokens.entries()) {
      if (isBlock && token.kind === "string") this.#readBlock(this.#reader.read(token.text));

      const isName = token.kind === "word" || token.kind === "name";
      if (isName && keyword(tokens[i + 1]) === "(") this.#readCall(token.text.toLowerCase(), tokens, i + 1);
    }
    this.#readUtility(tokens);
  }

  /** Scans a PL/pgSQL block, in which a command can also follow a keyword such as THEN. */
  #readBlock(tokens: Token[]): void {
    for (const command of splitCommands(tokens)) {
      this.#readPostgres(command);
      for (const [i, token] of command.entries()) {
        if (["begin", "then", "else", "loop"].includes(keyword(token))) this.#readUtility(command.slice(i + 1));
      }
    }
  }

  /** Scans a command that may be NOTIFY, LISTEN, SET or RESET. */
  #readUtility(tokens: Token[]): void {
    const start = outline(tokens.slice(0, 4));
    if (/^(notify|listen|unlisten) /.test(start)) this.traits.add("notify");

    // Reporting this as a setting lets the routines first deal with the deferred triggers of earlier transactions.
    if (start.startsWith("set constraints ") && keyword(tokens.at(-1)) === "immediate") {
      const name = keyword(tokens[2]) === "all" ? "concordat.all_constraints" : "concordat.named_constraints";
      this.#addSetting(name, true);
    }
    if (!SETTING.test(start) || /^set (local )?transaction /.test(start)) return;

    // LOCAL or SESSION after SET normally gives the scope. The exceptions are SET SESSION AUTHORIZATION and dotted
    // setting names, as in SET local.tenant.
    const scope = /^set (local|session(?! authorization)) (?!\.)/.exec(start)?.[1];
    const name = settingName(tokens.slice(scope ? 2 : 1));
    for (const each of name === "characteristics" ? CHARACTERISTICS : [name]) this.#addSetting(each, scope === "local");

    if (name === "lock_timeout") {
      const value = tokens.slice(scope ? 4 : 3).map((token) => token.text);
      this.#changeLockTimeout(start.startsWith("reset ") || NO_LIMIT.test(value.join("")));
    }
  }

  /** Scans a call to the function `name`, whose opening parenthesis is at index `open`. */
  #readCall(name: string, tokens: Token[], open: number): void {
    if (name === "pg_notify") this.traits.add("notify");
    if (/^pg_(try_)?advisory_lock(_shared)?$/.test(name)) this.traits.add("advisory-lock");
    if (/^pg_advisory_unlock(_shared|_all)?$/.test(name)) this.traits.add("advisory-unlock");
    if (/^pg_(try_)?advisory_xact_lock(_shared)?$/.test(name)) this.traits.add("write");
    if (name !== "set_config") return;

    // The call is set_config(name, value, is_local). If the value of is_local is unknown, treat the change as both
    // transaction-local and session-level.
    const [setting = "", value = "", isLocal = ""] = argumentsAt(tokens, open).map((each) => this.#constant(each));
    if (setting === "lock_timeout") this.#changeLockTimeout(NO_LIMIT.test(value));
    if (/^(t|true|on|y|yes|1)$/.test(isLocal)) {
      this.#addSetting(setting, true);
    } else if (/^(f|false|off|n|no|0)$/.test(isLocal)) {
      this.#addSetting(setting, false);
    } else {
      this.traits.add("session");
      this.localSettings.push(UNKNOWN_SETTING);
    }
  }

  /** Returns the lowercased value of a literal or parameter, ignoring any cast. */
  #constant([token, ...rest]: Token[]): string | undefined {
    if (!token || !/^(:: \w+)?$/.test(outline(rest))) return undefined;

    if (token.kind === "parameter") return this.parameters[Number(token.text) - 1]?.toString().toLowerCase();
    return token.kind === "string" || /^(true|false)$/.test(keyword(token)) ? token.text.toLowerCase() : undefined;
  }

  #addSetting(name: string, isLocal: boolean): void {
    // Prevent SQL injection: the name may come from a query parameter, and the library later embeds it in SQL.
    const safeName = /^[a-z0-9_.$]+$/.test(name) ? name : UNKNOWN_SETTING;
    (isLocal ? this.localSettings : this.sessionSettings).push(safeName);

    if (!isLocal) this.traits.add("session");
  }

  /** Records a change of the session's lock timeout, to its default or to a limit of the application. */
  #changeLockTimeout(isDefault: boolean): void {
    this.traits.delete("default-wait");
    this.traits.add(isDefault ? "default-wait" : "own-wait");
  }
}

function modifiesRows(command: Token[]): boolean {
  return ["insert", "update", "delete", "replace"].includes(keyword(command[0]));
}

/** Returns the name at the start of the tokens, such as app.tenant. */
function settingName(tokens: Token[]): string {
  let end = 1;
  while (keyword(tokens[end]) === ".") end += 2;

  const words = `${outline(tokens)} `;
  const alias = Object.entries(SETTING_ALIASES).find(([phrase]) => words.startsWith(`${phrase} `));
  if (alias && end === 1) return alias[1];

  const parts = tokens.slice(0, end).map((token) => token.text);
  return parts.join("").toLowerCase();
}
