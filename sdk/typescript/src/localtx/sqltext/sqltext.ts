// Inspects the application's SQL before it is sent. Inside a distributed transaction, some statements must be emulated
// (COMMIT), some rejected (NOTIFY, which PostgreSQL cannot prepare), and some undone later (SET LOCAL). This file
// recognizes them by matching keywords; it is not a full parser.

import type { Syntax } from "../../branch/dialect.js";
import { type IsolationLevel, isolationIn } from "../../branch/isolation.js";
import { type Access, findAccesses } from "./access.js";
import { type Control, parseControl } from "./control.js";
import { isPlainQuery } from "./plain-read.js";
import { Reader } from "./quoting.js";
import { findTargets, Read } from "./tables.js";
import { callsOf, functionsIn, identifier, keyword, outline, type Range, splitCommands, type Token } from "./token.js";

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

// These patterns match a command's outline: its lowercased words and symbols, each followed by a space, with "?" for
// anything quoted. For example, the outline of SELECT 'a' FROM t is "select ? from t ".
const CONTROL = /^(begin(?! not atomic )|commit|start transaction|rollback(?!( \w+)? to )) /;
const POSTGRES_CONTROL = /^(end|abort|prepare transaction \?|(close|reset|discard) all) /;
const SAVEPOINT = /^(savepoint|release|rollback( \w+)? to) /;
const READ = /^(\( )*(select|with|show|values|table) /;
const LOCKS_ROWS = "(for|for key|no key) (update|share)|in share mode";
const LOCKING_CLAUSE = new RegExp(` (${LOCKS_ROWS}) `);
/**
 * In a query, DML begins only in or after a WITH clause, which may end with SEARCH … SET a or CYCLE … USING a.
 * Elsewhere, or before these symbols, its verb is the name of a function, a column or a variable.
 */
const NESTED_DML = /([()]| (set|using) [^\s.@]+) ((insert|delete) (?![(),])|update (?![),])|merge into )/;
const INTO_TABLE = /(?<! \.| as) into /;
/** NOWAIT and WAIT are keywords only in DDL and after a request for a lock. Elsewhere they are names. */
const MAY_WAIT = new RegExp(`^(alter|create|drop|lock|optimize|rename|truncate) | (lock|${LOCKS_ROWS}) `);
const OWN_WAIT = /(?<! \.) nowait | wait (\d+|\?) /;
/** The values with which an application gives up its own lock_timeout in PostgreSQL. */
const NO_LIMIT = /^\s*(default|[0.]+(\s*[a-z]+)?)\s*$/;
/** The start of a section of a PL/pgSQL block. */
const SECTION = /(?<! \.| as) (declare|begin)(?= )/g;
const SHOWS_DIAGNOSTICS = /^(show (count \( \* \) )?(warnings|errors)|get) /;
const ASSIGNS_USER_VARIABLE = / ([@.] \S+ :=|into @) /;
/** Special forms of SET, mapped to the setting that each one changes. */
const SETTING_PHRASES = new Map([
  ["schema", "search_path"],
  ["names", "client_encoding"],
  ["time zone", "timezone"],
  ["xml option", "xmloption"],
  ["session authorization", "session_authorization"],
]);
/** Limits the scanning of DO blocks within DO blocks, because each level reads its text again. */
const DEEPEST_BLOCK = 4;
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
  /** Set if the text is a single plain read, in any database. Only such a read can wait for undecided branches. */
  readonly read?: Read;
  /** The tables that it writes to. Each name as it is spelled maps to its last part, unquoted and in lower case. */
  readonly targets = new Map<string, string>();
  /** The tokens of each command. */
  readonly commands: Token[][];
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
    this.commands = commands;
    this.control = commands.length === 1 ? parseControl(first) : undefined;
    // MariaDB and MySQL ignore the case of a savepoint's name even if it is quoted.
    if (syntax === "mysql" && this.control?.savepoint) this.control.savepoint = this.control.savepoint.toLowerCase();
    this.isQuery = ["select", "with", "("].includes(keyword(first[0]));
    this.modifiesRows = modifiesRows(first);
    this.onlyModifiesRows = commands.every(modifiesRows);

    let createsTable = false;
    for (const command of commands) {
      const words = `${outline(command)} `;
      if (SAVEPOINT.test(words)) {
        if (!this.control) this.traits.add("untracked-savepoint");
        continue;
      }
      if (CONTROL.test(words)) this.traits.add("control");
      if (words.startsWith("rollback ")) continue; // it is no write, so a pool that is not wrapped may send it

      for (const [target, table] of findTargets(command, text)) this.targets.set(target, table);

      const isRead = READ.test(words);
      createsTable ||= isRead && syntax === "postgres" && INTO_TABLE.test(words);
      if (createsTable || (isRead && NESTED_DML.test(words))) this.traits.add("write");

      if (syntax === "mysql") {
        this.#readMysql(command, words, command === first);
      } else {
        if (!isRead) this.#readCommand(command, 0);
        this.#readCalls(command, words);
      }
    }

    if (this.#reader.mayHideWrite) this.traits.add("write");

    // To keep an advisory lock until the global commit, the library acquires it a second time before the application
    // unlocks it. That is impossible if a single SQL string both locks and unlocks.
    if (this.traits.has("advisory-lock") && this.traits.has("advisory-unlock")) this.traits.add("session-lock");

    this.mayInsert =
      this.traits.has("write") && commands.some(([verb]) => !["select", "update", "delete"].includes(keyword(verb)));
    this.isLockingRead =
      this.traits.has("write") && commands.length === 1 && keyword(first[0]) === "select" && !createsTable;
    const isPlain =
      this.traits.size === 0 && commands.length > 0 && commands.every((each) => isPlainQuery(each, syntax));
    this.isPlainRead = isPlain && syntax === "postgres";
    if (isPlain && commands.length === 1 && (this.isPlainRead || this.accesses.join() === "read"))
      this.read = new Read(first);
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

  /** Whether the statement acquires or releases a session-level advisory lock in PostgreSQL. */
  get changesSessionLocks(): boolean {
    return this.traits.has("advisory-lock") || this.traits.has("advisory-unlock");
  }

  /** Scans the clauses and calls that mean the same in every database, wherever they are in a command. */
  #readClauses(words: string, functions: Set<string>): void {
    if (LOCKING_CLAUSE.test(words)) this.traits.add("write");

    const lock = words.includes("wait ") ? words.search(MAY_WAIT) : -1;
    if (lock >= 0 && OWN_WAIT.test(words.slice(lock))) this.traits.add("own-wait");

    if (functions.has("currval") || functions.has("lastval") || words.includes(" previous value for "))
      this.traits.add("reads-sequence");
    if (functions.has("nextval") || functions.has("setval") || words.includes(" next value for "))
      this.traits.add("generates-id");
  }

  /** Scans a command of MariaDB or MySQL. */
  #readMysql(tokens: Token[], words: string, isFirst: boolean): void {
    const functions = functionsIn(tokens);
    const variables = new Set(words.includes(" @ @ ") ? tokens.map((_, i) => systemVariable(tokens, i)) : []);
    this.#readClauses(words, functions);
    this.accesses.push(...findAccesses(tokens, words.trimEnd()));

    if (words.startsWith("xa ")) this.traits.add("control");
    if (words.startsWith("lock ") || functions.has("get_lock")) this.traits.add("session-lock");
    if (words.startsWith("set ")) this.#readMysqlLockTimeouts(tokens);

    if (variables.has("last_insert_id") || variables.has("identity")) this.traits.add("reads-id");
    if (functions.has("last_insert_id")) {
      for (const list of callsOf("last_insert_id", tokens)) {
        this.traits.add(list.some(([start, end]) => start < end) ? "generates-id" : "reads-id");
      }
    }

    // Nothing can come between the commands of one string, so only the first is at risk.
    const countsRows = functions.has("found_rows") || functions.has("row_count");
    const countsWarnings = variables.has("warning_count") || variables.has("error_count");
    if (isFirst && (countsRows || countsWarnings || SHOWS_DIAGNOSTICS.test(words)))
      this.traits.add("reads-diagnostics");

    // MariaDB's SET STATEMENT … FOR runs another statement, which may write. Any command can change the session by
    // assigning a user variable.
    const onlySets = /^(set(?! statement )|use) /.test(words);
    if (onlySets || ASSIGNS_USER_VARIABLE.test(words)) this.traits.add("session");
    if (!onlySets && !READ.test(words)) this.traits.add("write");
  }

  /** Scans a SET command for assignments to the session's lock timeouts. */
  #readMysqlLockTimeouts(tokens: Token[]): void {
    for (const [i, token] of tokens.entries()) {
      if (!/^(innodb_)?lock_wait_timeout$/.test(identifier(token))) continue;

      const isTarget = ["set", ",", "session", "local", "statement"].includes(keyword(tokens[i - 1]));
      if ((isTarget || systemVariable(tokens, i)) && ["=", ":="].includes(keyword(tokens[i + 1]))) {
        const isDefault = /^(default|@ @ global)( |$)/.test(outline(tokens.slice(i + 2, i + 5)));
        this.#changeLockTimeout(isDefault && keyword(tokens[1]) !== "statement");
      }
    }
  }

  /** Scans a PostgreSQL command that is no query. `depth` is the number of DO blocks around it. */
  #readCommand(tokens: Token[], depth: number): void {
    const verb = keyword(tokens[0]);
    if (POSTGRES_CONTROL.test(`${outline(tokens.slice(0, 3))} `)) this.traits.add("control");

    if (["notify", "listen", "unlisten"].includes(verb)) this.traits.add("notify");
    if (verb === "set" || verb === "reset") this.#readSet(tokens);
    else this.traits.add("write");
    if (verb !== "do" || depth >= DEEPEST_BLOCK) return;

    // The body of a DO block is a string that contains more code.
    for (const body of tokens.filter((token) => token.kind === "string")) {
      let declares = false; // between DECLARE and BEGIN, a piece starts with the name of a variable
      for (const piece of splitCommands(this.#reader.read(body.text))) {
        const words = `${outline(piece)} `;
        this.#readCalls(piece, words);
        this.#readCommand(commandInBlock(piece, declares), depth + 1);
        for (const [, section] of ` ${words}`.matchAll(SECTION)) declares = section === "declare";
      }
    }
  }

  /** Scans PostgreSQL's SET or RESET. */
  #readSet(tokens: Token[]): void {
    // LOCAL or SESSION after SET normally gives the scope. The exceptions are SET SESSION AUTHORIZATION and dotted
    // setting names, as in SET local.tenant.
    const scope = keyword(tokens[1]);
    const hasScope = ["local", "session"].includes(scope) && !["authorization", "."].includes(keyword(tokens[2]));
    const isLocal = hasScope && scope === "local";
    const rest = tokens.slice(hasScope ? 2 : 1);
    const [first, second] = [keyword(rest[0]), keyword(rest[1])];

    // Before a dot, a keyword is part of a name, as in transaction.author.
    if (second === ".") {
      this.#addSetting(dottedName(rest), isLocal);
    } else if (second === "&") {
      this.#addSetting(UNKNOWN_SETTING, isLocal); // U&"…" may contain escapes
    } else if (first === "transaction" || first === "constraints") {
      this.traits.add("write");

      // Reporting this as a setting lets the routines first deal with the deferred triggers of earlier transactions.
      if (first === "constraints" && keyword(rest.at(-1)) === "immediate")
        this.#addSetting(second === "all" ? "concordat.all_constraints" : "concordat.named_constraints", true);
      // The same makes the mode end with its local transaction.
      if (first === "constraints" && keyword(rest.at(-1)) === "deferred")
        this.#addSetting("concordat.deferred_constraints", true);
    } else if (first === "characteristics" || (first === "session" && second === "characteristics")) {
      for (const name of CHARACTERISTICS) this.#addSetting(name, isLocal);
    } else {
      const name = SETTING_PHRASES.get(`${first} ${second}`) ?? SETTING_PHRASES.get(first) ?? identifier(rest[0]);
      this.#addSetting(name, isLocal);
      if (name !== "lock_timeout") return;

      const value = rest.slice(2).map((token) => token.text);
      this.#changeLockTimeout(keyword(tokens[0]) === "reset" || NO_LIMIT.test(value.join("")));
    }
  }

  /** Scans a PostgreSQL command's clauses, and its calls that notify, take advisory locks or change settings. */
  #readCalls(tokens: Token[], words: string): void {
    const functions = functionsIn(tokens);
    this.#readClauses(words, functions);

    for (const name of functions) {
      if (name === "pg_notify") this.traits.add("notify");
      if (/^pg_(try_)?advisory_lock(_shared)?$/.test(name)) this.traits.add("advisory-lock");
      if (/^pg_advisory_unlock(_shared|_all)?$/.test(name)) this.traits.add("advisory-unlock");
      if (/^pg_(try_)?advisory_xact_lock(_shared)?$/.test(name)) this.traits.add("write");
    }

    if (!functions.has("set_config")) return;
    for (const list of callsOf("set_config", tokens)) {
      this.#readSetConfig(list.map((range) => this.#constant(tokens, range)));
    }
  }

  /** Scans set_config(name, value, is_local). If the scope is unknown, it assumes both. */
  #readSetConfig([setting = "", value = "", isLocal = ""]: (string | undefined)[]): void {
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
  #constant(tokens: Token[], [start, end]: Range): string | undefined {
    const token = tokens[start];
    const isSimple = end === start + 1 || (end === start + 3 && keyword(tokens[start + 1]) === "::");
    if (!token || !isSimple) return undefined;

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
function dottedName(tokens: Token[]): string {
  const parts = [identifier(tokens[0])];
  for (let i = 1; keyword(tokens[i]) === "."; i += 2) parts.push(identifier(tokens[i + 1]));
  return parts.join(".");
}

/** Returns the name at an index if it is that of a session's system variable, as in @@name or @@session.name. */
function systemVariable(tokens: Token[], index: number): string {
  const hasScope = keyword(tokens[index - 1]) === "." && ["session", "local"].includes(keyword(tokens[index - 2]));
  const start = hasScope ? index - 2 : index;
  return keyword(tokens[start - 2]) === "@" && keyword(tokens[start - 1]) === "@" ? identifier(tokens[index]) : "";
}

/**
 * Returns the SET, notification or nested block at the end of a piece of PL/pgSQL, as in IF a THEN SET b = 1. The SET
 * of an UPDATE is no such command, and nor is a variable or a column that has the name of one.
 */
function commandInBlock(tokens: Token[], declares: boolean): Token[] {
  const start = tokens.findIndex((token, i) => {
    const after = tokens[i + 1];
    if (!after || !["set", "reset", "notify", "listen", "unlisten", "do"].includes(keyword(token))) return false;

    const mayStart = (i === 0 && !declares) || ["begin", "then", "else", "loop"].includes(keyword(tokens[i - 1]));
    const isOperand = after.kind !== "symbol" && !["end", "else", "when"].includes(keyword(after));
    return mayStart && (isOperand || keyword(after) === "*");
  });
  return start < 0 ? [] : tokens.slice(start);
}
