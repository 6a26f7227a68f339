// The bookkeeping for "local" transactions, which the application begins with its driver or ORM. Inside a distributed
// transaction, they are emulated with savepoints on one shared connection. The database no longer isolates them from
// each other, so the library records what each has done, in order to detect when they would interfere.

import { named, type Problem } from "../wire/errors.js";
import type { Mode } from "./sqltext/control.js";

/** Counts the statements that may have written, and that have not been rolled back; see committed.ts. */
export interface Work {
  /** Statements that look as if they change rows, unless the driver reported that they changed none. */
  readonly writes: number;
  /** Queries that call a function, which could write. */
  readonly queries: number;
  /** In a survey, the application's lines that made the writes. */
  readonly sites: readonly string[];
}

export const NO_WORK: Work = { writes: 0, queries: 0, sites: [] };

/** A transaction that the application began inside a branch, or a single statement in autocommit mode. */
export class LocalTransaction {
  /**
   * The number of statements that may have changed rows and have not been rolled back. If PostgreSQL turns the COMMIT
   * into a rollback after an error, this shows whether anything was lost.
   */
  keptWrites = 0;
  /** What a commit would keep. */
  work = NO_WORK;
  /** The outermost scope, which stands for the transaction itself. */
  readonly root: Scope = new Scope(this);
  /**
   * Whether the transaction is known to have written or locked rows. If this is false, only the database can tell,
   * because even a SELECT can write through a stored function.
   */
  written = false;
  /**
   * Whether the transaction has locked rows without changing any, as with SELECT FOR UPDATE. The value is undefined
   * until the transaction first locks or changes a row.
   */
  onlyLocked?: boolean;
  /** In MariaDB and MySQL, the session's count of written rows before the transaction. A change reveals a write. */
  counters?: string;
  /** In MariaDB and MySQL, whether one of its statements has reached rows. */
  hasAccessed = false;
  /** The sequence numbers, within the branch, of the transaction's first and latest statements. */
  firstStatement = 0;
  lastStatement = 0;
  /**
   * Whether another transaction has committed a write since this one first read. If so, a write by this transaction
   * could cause a lost update.
   */
  stale = false;
  /**
   * Whether the request used another connection while this transaction was open. A callback registered during that time
   * may therefore belong to a concurrent task, rather than to this transaction.
   */
  overlapped = false;
  /** Whether the transaction changed session state. In PostgreSQL, a rollback must undo that change. */
  changedSession = false;
  /** Whether the transaction changed a transaction-level setting, for example with SET LOCAL. */
  savedSettings = false;
  /** The transaction's SET LOCAL values, saved while another transaction uses the connection. */
  suspendedSettings?: string;

  constructor(
    public mode: Mode,
    readonly singleStatement = false,
  ) {}
}

/** A local transaction or one of its savepoints: the unit that the application can roll back. */
export class Scope {
  /** The enclosing scopes, outermost first, followed by this scope. */
  readonly path: Scope[];
  /** The transaction's `keptWrites` when this scope began. A rollback restores that value. */
  readonly earlierWrites: number;
  /** The same for the transaction's `work`. */
  readonly earlierWork: Work;
  /** Whether a statement has failed, after which PostgreSQL would accept only a rollback. */
  failed = false;
  rolledBack = false;
  /** Whether a later savepoint has the same name, which in MariaDB and MySQL removes this one. */
  replaced = false;
  /** Whether another local transaction may have read this scope's uncommitted writes. */
  seenByReader = false;

  constructor(
    readonly transaction: LocalTransaction,
    readonly parent?: Scope,
    readonly savepoint?: string,
  ) {
    this.path = [...(parent?.path ?? []), this];
    this.earlierWrites = transaction.keptWrites;
    this.earlierWork = transaction.work;
  }

  /**
   * Whether the application rolled back this scope or an enclosing one. Read-only transactions are exempt, because they
   * often end with ROLLBACK even when they succeed.
   */
  get undone(): boolean {
    return !this.transaction.mode.readOnly && this.path.some((scope) => scope.rolledBack);
  }
}

export function overlapMessage(problem: string): Problem {
  return named(
    "transactions-overlap",
    `local transactions in the same request overlap: ${problem}. They share one connection, so run them one after ` +
      "the other, or do all the work in one of them",
  );
}
