// A request that fails is rolled back as a whole, including the local transactions that its handler has committed. Its
// caller must know whether that discards a write (L19). The database alone cannot tell, because it also counts row
// locks and writes that were rolled back. This file therefore follows each statement until its local transaction
// commits.

import type { Branch } from "../branch/branch.js";
import type { Statement } from "./sqltext/sqltext.js";
import { type LocalTransaction, NO_WORK, type Work } from "./transaction.js";

const sum = (a: Work, b: Work): Work => ({
  writes: a.writes + b.writes,
  queries: a.queries + b.queries,
  sites: b.sites.length > 0 ? [...new Set([...a.sites, ...b.sites])] : a.sites,
});

/** Describes the statements that one request has sent in a branch. */
export class CommitLog {
  /** Whether a statement has failed, and may have written or locked rows before it did. */
  failed = false;
  #committed = NO_WORK;
  /** The number of statements that may have written or locked rows, whatever became of them. */
  #sent = 0;

  constructor(private readonly branch: Branch) {}

  /**
   * Adds a successful statement to its transaction's work. `rows` is the driver's count of changed rows, if known.
   * `site` is the application's line, in a survey.
   */
  count(transaction: LocalTransaction, statement: Statement, rows?: number | null, site?: string): void {
    // PostgreSQL can report a row lock or a sequence's next value as a write.
    const looksLikeWrite = statement.traits.has("write");
    const mayLookWritten = looksLikeWrite || statement.traits.has("generates-id");
    if (!mayLookWritten && (statement.isPlainRead || !statement.isQuery)) return;

    this.#sent++;
    const changesRows = looksLikeWrite && !statement.isLockingRead && !(statement.onlyModifiesRows && rows === 0);
    const sites = changesRows && site !== undefined ? [site] : NO_WORK.sites;
    transaction.work = sum(transaction.work, { writes: Number(changesRows), queries: Number(!mayLookWritten), sites });
  }

  commit(transaction: LocalTransaction): void {
    this.#committed = sum(this.#committed, transaction.work);
  }

  get writeSites(): readonly string[] {
    return this.#committed.sites;
  }

  /** Like `hasWrite`, but does not ask the database. */
  get seemsToHaveWrite(): boolean {
    return this.#committed.writes > 0;
  }

  /** Reports whether a local transaction has written and committed. Must be called inside `Turns.inTurn`. */
  async hasWrite(): Promise<boolean> {
    const { branch, seemsToHaveWrite } = this;

    // PostgreSQL can clear a statement that only looked like a write. It can also reveal a function's write, provided
    // that no other statement would explain its answer. The counters of MySQL include the temporary tables of a read.
    const onlyQueries = this.#sent > 0 && this.#sent === this.#committed.queries;
    const canAsk = !branch.dialect.selectWriteCounters && !this.failed && branch.isRunning && !branch.lost;
    if (!canAsk || !(seemsToHaveWrite || onlyQueries)) return seemsToHaveWrite;

    return (await branch.protocol.callHasWritten?.().catch(() => true)) ?? seemsToHaveWrite;
  }
}
