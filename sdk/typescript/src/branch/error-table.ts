// The table that classifies the errors of the databases and of Concordat's routines. All libraries have the same one,
// which their tests compare with sdk/testdata/database-errors.json.

import { named, type Problem } from "../wire/errors.js";
import type { ConflictKind } from "../wire/failures.js";

export interface DriverError {
  severity?: string;
  code?: string;
  sqlState?: string;
  errno?: number;
}

/** Returns a server error's SQLSTATE and, for MariaDB and MySQL, its error number. */
export function codes(error: unknown): { state?: string; errno?: number } {
  const { sqlState, errno, severity, code } = (error ?? {}) as DriverError;

  // mysql2 has `sqlState`. pg uses `code` for both SQLSTATEs and network errors, but only the former have a `severity`.
  return sqlState ? { state: sqlState, errno } : { state: severity && code };
}

/** What the library was doing when an error arose. */
export type Step = "begin" | "statement" | "prepare" | "commit";

/** How the library reacts to an error. A routine's message may give a more exact name than `problem`. */
export type Reaction =
  /** The run fails, and may be retried. After an outdated receipt, the branch first asks for a current one. */
  | { kind: "conflict" | "outdated-receipt"; conflict: ConflictKind }
  /** The database will take branches again soon, so the branch waits and begins again. In the end it is a conflict. */
  | { kind: "maintenance"; conflict: ConflictKind }
  /** The same, for lack of a resource. */
  | { kind: "exhausted"; name: string }
  /** The run fails. `advice` follows the database's message. */
  | { kind: "rollback-only"; problem: Problem; advice?: string }
  /** A routine is missing or forbidden. */
  | { kind: "not-set-up" }
  /** The run already has a branch in this database. */
  | { kind: "second-call" }
  /** The database takes no branches at the moment. */
  | { kind: "not-ready" }
  /** The branch begins again: see `SettingsList`. */
  | { kind: "listed-settings" | "scoped-settings" };

/**
 * An error belongs to the first row whose conditions it meets. `code` is an error number, or a SQLSTATE of PostgreSQL
 * or the routines. `words` are a part of the message.
 */
type Row = Reaction & { code: string | number; step?: Step; words?: string };

export const NOTIFY_ADVICE =
  "have the receiver poll a table instead, as described in docs/guides/job-queues.md for job queues";

const refuse = (name: string, message: string) => ({ kind: "rollback-only", problem: named(name, message) }) as const;

export const ERROR_TABLE: readonly Row[] = [
  { code: "YC001", kind: "second-call" },
  { code: "YC002", kind: "not-ready" },
  { code: "YC003", ...refuse("transaction-control", "the application ended the branch's database transaction") },
  { code: "YC004", ...refuse("session-lock", "the database rejected a session lock or a temporary table") },
  { code: "YC005", ...refuse("setting-changed", "the database rejected a change of a setting or another side effect") },
  { code: "YC006", step: "begin", words: "settings to compare", kind: "listed-settings" },
  { code: "YC007", ...refuse("transactions-overlap", "the database rejected a write") },
  { code: "YC008", step: "begin", words: "settings to compare", kind: "scoped-settings" },
  { code: "YC009", step: "begin", kind: "maintenance", conflict: "interrupted" },

  {
    code: "40001",
    step: "prepare",
    words: "outdated information",
    kind: "outdated-receipt",
    conflict: "interrupted",
  },
  { code: "40001", words: "[database-interrupted]", kind: "conflict", conflict: "interrupted" },
  { code: "40001", words: "[server-not-admitted]", kind: "conflict", conflict: "interrupted" },
  { code: "40001", kind: "conflict", conflict: "serialization" },
  { code: "40P01", kind: "conflict", conflict: "deadlock" },
  { code: "55P03", kind: "conflict", conflict: "lock-timeout" },
  { code: "3F000", step: "begin", kind: "not-set-up" },
  { code: "42883", step: "begin", kind: "not-set-up" },
  { code: "53200", step: "prepare", kind: "exhausted", name: "too-many-prepared" },
  {
    code: "0A000",
    step: "prepare",
    words: "NOTIFY",
    ...refuse("cannot-prepare", `a trigger or function sent NOTIFY, which PostgreSQL cannot prepare; ${NOTIFY_ADVICE}`),
  },
  {
    code: "0A000",
    step: "prepare",
    ...refuse("cannot-prepare", "PostgreSQL cannot prepare the branch"),
    advice:
      "Use ordinary tables and cursors instead of temporary tables, foreign tables and cursors WITH HOLD. REFRESH " +
      "MATERIALIZED VIEW CONCURRENTLY uses a temporary table too. Release session locks before the request ends",
  },

  { code: 1020, words: "[database-interrupted]", kind: "conflict", conflict: "interrupted" },
  { code: 1020, words: "[server-not-admitted]", kind: "conflict", conflict: "interrupted" },
  { code: 1020, kind: "conflict", conflict: "serialization" },
  { code: 1205, kind: "conflict", conflict: "lock-timeout" },
  { code: 3572, kind: "conflict", conflict: "lock-timeout" },
  { code: 1213, kind: "conflict", conflict: "deadlock" },
  { code: 1614, kind: "conflict", conflict: "deadlock" },
  { code: 1613, kind: "conflict", conflict: "other" },
  { code: 1305, step: "begin", kind: "not-set-up" },
  { code: 1370, step: "begin", kind: "not-set-up" },
  { code: 1399, ...refuse("transaction-control", "a statement tried to commit, as DDL does implicitly") },
];

/** Returns the row of an error, or undefined for an ordinary one, which the application may handle. */
export function classify(error: unknown, step: Step): Reaction | undefined {
  const { state = "", errno } = codes(error);
  const code = state.startsWith("YC") ? state : (errno ?? state);
  return ERROR_TABLE.find(
    (row) => row.code === code && (row.step ?? step) === step && String(error).includes(row.words ?? ""),
  );
}
