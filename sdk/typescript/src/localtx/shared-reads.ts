// In PostgreSQL, every autocommit statement needs a savepoint, because an error would otherwise abort the whole branch.
// Each savepoint costs a round trip, so consecutive "plain reads" share one. A plain read is a query that takes no row
// locks and calls only well-known built-in functions.
//
// After each plain read, the RELEASE of its savepoint is queued but not sent. If the next statement is another plain
// read, the RELEASE is removed from the queue, and the savepoint stays open.
//
// Sharing carries a risk. Suppose that the first read selects from a view whose function inserts an audit row, and the
// second read fails. Rolling back the shared savepoint also removes the audit row, which the application believes is
// committed. After such a rollback, the library therefore asks the database whether the reads had written, and fails
// the run if they had.
//
// The database can tell that for the first savepoint of a call. Any other needs a baseline, which one or two reads should
// not pay for. The third read in a row therefore takes the baseline, and sets the savepoint that later ones share.

import type { Branch } from "../branch/branch.js";
import type { SharedSavepoints } from "../branch/dialect.js";
import type { Statement } from "./sqltext/sqltext.js";

const READS_BEFORE_BASELINE = 2;
/** After reads of this length in total, the next one gets a new savepoint. */
const MAX_TEXT = 1 << 20;

/** Tracks the savepoint shared by a request's most recent plain reads. */
export class SharedReads {
  /** The texts of the plain reads that have used the open savepoint, and their total length. */
  #reads: string[] = [];
  #length = 0;
  /** The reads in a row before the open savepoint, each of which had its own. */
  #earlierReads = 0;
  /** Cancels the queued release of the savepoint. Returns false if another statement has been issued since. */
  #reopen?: () => boolean;
  #hasFailed = false;
  /** Whether the database can tell, after a rollback, whether the reads in the open savepoint wrote. */
  #isCheckable = false;
  /** Whether the request has sent no statement yet. */
  #isFirst = true;

  constructor(
    private readonly branch: Branch,
    private readonly database: SharedSavepoints,
  ) {}

  /** Whether the current statement is a plain read outside a local transaction. */
  get isOpen(): boolean {
    return this.#reads.length > 0;
  }

  /**
   * Called before each statement that needs a savepoint. Returns whether the previous read's savepoint is reused.
   * `isAutocommit` means that the statement is outside a local transaction.
   */
  join(statement: Statement, isAutocommit: boolean): boolean {
    const mayShare = isAutocommit && statement.isPlainRead;
    const reopen = mayShare && this.database.sharesReads && this.#length < MAX_TEXT ? this.#reopen : undefined;
    this.#reopen = undefined;
    this.#hasFailed = false;

    if (this.#isCheckable && reopen?.()) {
      this.#reads.push(statement.text);
      this.#length += statement.text.length;
      return true;
    }

    this.#earlierReads = reopen ? this.#earlierReads + 1 : 0;
    const takesBaseline = this.#earlierReads === READS_BEFORE_BASELINE;
    if (takesBaseline) this.database.beginReads();
    this.#isCheckable = this.#isFirst || takesBaseline;
    this.#isFirst = false;
    this.#reads = mayShare ? [statement.text] : [];
    this.#length = statement.text.length;
    return false;
  }

  /** Follows the rollback of the current read, and reports whether the earlier ones in its savepoint had written. */
  haveWritten(): Promise<boolean> {
    return this.database.readsHaveWritten(this.#reads.slice(0, -1).join("\n"));
  }

  /** Prevents reuse of the savepoint after a driver error such as a timeout, which may leave the read running. */
  noteFailure(): void {
    this.#hasFailed = true;
  }

  /**
   * Follows a plain read that was not rolled back. Queues the RELEASE, preceded by any SQL needed to detect or undo a
   * setting that the reads changed through a function. The next `join` may cancel these statements.
   */
  leave(): void {
    const cleanup = this.database.endOfReads(this.#reads.length > 1);
    const reopen = this.branch.deferRevocably(...cleanup, "RELEASE SAVEPOINT concordat_0");
    if (!this.#hasFailed) this.#reopen = reopen;
  }
}
