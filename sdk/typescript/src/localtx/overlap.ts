// Schedules the application's own ("local") transactions when one request has several open at once. The application
// believes that each has its own connection, but they are all savepoints on the branch's single connection (rule L1 in
// docs/design/libraries/localtx.md).
//
// Two transactions on one connection cannot block each other with locks, and rolling back one would undo the other.
// Therefore only one of them, the "current" transaction, has savepoints, and other statements normally wait until it
// ends. Waiting would deadlock, however, if the current transaction is itself awaiting the statement. For example:
//
//   await client.query("BEGIN");
//   await client.query("SELECT …");  // 1
//   await pool.query("SELECT …");    // 2
//   await client.query("UPDATE …");  // 3
//   await pool.query("SELECT …");    // 4
//   await client.query("COMMIT");    // 5
//
// 1. The client's transaction sets its savepoint, and becomes current.
// 2. The pool's query waits until the request is idle. The transaction has nothing to undo, so it is then "suspended":
//    its savepoint is released, and the query runs.
// 3. The transaction becomes current again. Its savepoint is needed to undo the update, so it cannot be suspended now.
// 4. The transaction is awaiting this query, so the query runs "beside" it: inside its savepoint, where the update is
//    visible. A write in this position would fail the run, because the transaction's rollback would undo it.
// 5. The transaction commits. Had it rolled back, query 4 would have been a dirty read, failing the run.
//
// A transaction that has written data is called a "writer". Statements from unrelated async tasks wait for the writer
// to end, much as they would wait for a lock. If the wait times out, a read goes ahead and runs beside the
// writer, as in step 4, whereas a write fails with a conflict.

import { isRefusedWrite } from "../branch/sql-error.js";
import { Mutex } from "../support/mutex.js";
import { NamedError } from "../wire/errors.js";
import { applyReadOnlyDefault, checkReadOnly } from "./read-only.js";
import type { ReadWait, Repeatable } from "./read-waits.js";
import type { Savepoints } from "./savepoint.js";
import type { Statement } from "./sqltext/sqltext.js";
import { type LocalTransaction, overlapMessage, type Scope } from "./transaction.js";
import type { Turns } from "./turns.js";

/** A delay in ms that spans one event loop iteration, which is enough for an ORM to issue its next statement. */
const IDLE_CHECK_DELAY = 1;
/** How often a waiting statement checks whether an outgoing call has finished or the run has failed, in ms. */
const POLL_INTERVAL = 20;

/** An application statement that is waiting to be sent to the database. */
export interface Job<T = unknown> {
  /** The local transaction or savepoint that the statement belongs to. */
  scope: Scope;
  statement: Statement;
  repeatable: Repeatable;
  /** The transactions known to enclose the code that issued the statement. They are probably awaiting its result. */
  inside: readonly LocalTransaction[];
  /**
   * The transactions inside which the statement's async task was started. They are not necessarily awaiting that task.
   * See ownership.ts.
   */
  ancestors: readonly LocalTransaction[];
  /** Called just before the statement runs. It may throw to reject the statement. */
  admit(): void;
  query(): Promise<T>;
  /** Whether the library's queued SQL may be sent in the round trip of `query`. */
  mayCarry?: boolean;
}

/** The result of one attempt to run a statement. */
type Attempt<T> = { state: "done"; result: T } | { state: "blocked"; retryAfterMs: number };

/** Tracks one statement's wait for the connection, across all its attempts. */
class Wait {
  /**
   * What the rest of the request appears to be doing:
   *
   * - `active`: it may be making progress. This is the initial state.
   * - `quiet`: it made no progress during the last attempt, so the statement sleeps before the next one.
   * - `idle`: it made no progress during that sleep either, and no call or result is pending. The current transaction
   *   may be awaiting this very statement.
   *
   * Progress is measured with a counter rather than a clock, so that a slow machine does not make a busy request look
   * idle.
   */
  activity: "active" | "quiet" | "idle" = "active";
  /** The request's progress counter (`turns.progress`) when the latest attempt began. */
  #lastProgress: number;
  /** The writer that blocks the statement, and the `performance.now()` value at which that wait times out. */
  #blockedBy?: { writer: LocalTransaction; deadline: number };

  constructor(private readonly turns: Turns) {
    this.#lastProgress = turns.progress;
  }

  get #hasProgressed(): boolean {
    return this.turns.progress !== this.#lastProgress;
  }

  beforeAttempt(): void {
    const { calls, ownership, progress } = this.turns;
    const stayedQuiet = this.activity === "quiet" && !this.#hasProgressed;
    const nothingPending = calls === 0 && ownership.delivering === 0;

    this.activity = stayedQuiet && nothingPending ? "idle" : "active";
    this.#lastProgress = progress;
  }

  afterBlockedAttempt(): void {
    this.activity = this.#hasProgressed ? "active" : "quiet";
  }

  /** Reports whether the statement has waited `timeout` ms for this writer. The clock restarts for each new writer. */
  hasTimedOut(writer: LocalTransaction, timeout: number): boolean {
    if (this.#blockedBy?.writer !== writer) this.#blockedBy = { writer, deadline: performance.now() + timeout };
    return performance.now() >= this.#blockedBy.deadline;
  }
}

/** Decides when each of a request's statements may use the connection of one branch. */
export class Scheduler {
  /** The writer that most recently caused a wait to time out. Later reads run beside it without waiting. */
  #overdueWriter?: LocalTransaction;

  // Statements wait in first-in, first-out order. Autocommit reads have their own queue so that they can overtake
  // blocked statements, because the current transaction may be awaiting one of those reads.
  readonly #autocommitReads = new Mutex();
  readonly #otherStatements = new Mutex();

  /** One function for each sleeping statement, which wakes it early. */
  readonly #sleepers = new Set<() => void>();

  constructor(
    private readonly savepoints: Savepoints,
    private readonly turns: Turns,
  ) {
    savepoints.onVacate = () => {
      for (const wake of this.#sleepers) wake();
    };
  }

  /**
   * Runs a statement as soon as its transaction may use the connection. This takes the request's connection lock
   * (`Turns.inTurn`), so the calling code must not hold that lock.
   */
  run<T>(job: Job<T>): Promise<T> {
    const { transaction } = job.scope;

    // The queued statements are waiting for the current transaction, so its own work must not queue behind them.
    const skipsQueue = transaction === this.savepoints.current || this.#isIssuedInsideCurrent(job);
    if (skipsQueue) return this.#runWhenPossible(job);

    const isAutocommitRead = transaction.singleStatement && canRunBeside(job);
    const queue = isAutocommitRead ? this.#autocommitReads : this.#otherStatements;
    return queue.run(() => this.#runWhenPossible(job));
  }

  /** Attempts a statement until it runs. Other statements can use the connection between the attempts. */
  async #runWhenPossible<T>(job: Job<T>): Promise<T> {
    const { turns } = this;
    const { branch } = this.savepoints;
    const wait = new Wait(turns);
    const readWait = this.savepoints.statements.readWaits.plan(job.statement, job.repeatable);

    for (;;) {
      const attempt = await turns.inTurn(() => {
        turns.check(); // if the request has ended, a held branch may already be serving the next call
        wait.beforeAttempt();
        return branch.interruptible(() => this.#attempt(job, wait, readWait));
      });
      if (attempt.state === "done") return attempt.result;

      wait.afterBlockedAttempt();
      if (wait.activity === "quiet") await this.#sleep(turns.calls > 0 ? POLL_INTERVAL : attempt.retryAfterMs);
    }
  }

  /** Sleeps for `ms` milliseconds, or until the current transaction ends or is suspended. */
  #sleep(ms: number): Promise<void> {
    return new Promise((resolve) => {
      const wake = () => {
        clearTimeout(timer);
        this.#sleepers.delete(wake);
        resolve();
      };
      const timer = setTimeout(wake, ms);
      this.#sleepers.add(wake);
    });
  }

  /** Begins the branch. In MariaDB and MySQL, starts it again if the statement needs a new snapshot or must wait. */
  async #beginBranch({ scope: { transaction }, statement }: Job, readWait?: ReadWait): Promise<void> {
    const { savepoints } = this;
    const { branch } = savepoints;
    const { snapshot, readWaits } = savepoints.statements;
    const first = {
      isAutocommit: transaction.singleStatement,
      async beforeStart() {
        if (readWait) await readWaits.probe(readWait);
        return snapshot.accessesOf(statement);
      },
    };

    // A transaction without an explicit isolation level expects the session's default. An autocommit statement accepts
    // any level.
    const implicitLevel = transaction.singleStatement ? undefined : "default";
    const hadBegun = branch.state !== "not-begun";
    await branch.ensureRunning(statement.isolation ?? transaction.mode.isolation ?? implicitLevel, first);
    if (!hadBegun || !branch.dialect.sharesSnapshot || !savepoints.isAlone(transaction)) return;

    const isUseful = (readWait && readWaits.canProbe(readWait)) || (await snapshot.needsNew(statement, transaction));
    if (isUseful && (await snapshot.mayBeDropped(transaction))) await savepoints.startAgain(transaction, first);
  }

  /** Runs the statement, unless another transaction blocks it. */
  async #attempt<T>(job: Job<T>, wait: Wait, readWait?: ReadWait): Promise<Attempt<T>> {
    const { savepoints } = this;
    const { branch, statements } = savepoints;
    const { scope, statement } = job;
    const { transaction } = scope;
    await this.#beginBranch(job, readWait);

    // If another transaction is current, first give it a chance to finish, and then try to suspend it. If it cannot be
    // suspended, the statement either waits for it or runs beside it.
    const { current } = savepoints;
    let runsBeside = false;
    if (current && current !== transaction) {
      if (this.#shouldYieldTo(current, job, wait)) return { state: "blocked", retryAfterMs: IDLE_CHECK_DELAY };

      const wasSuspended = await savepoints.suspend(current);
      if (!wasSuspended) {
        if (this.#mustWaitFor(current, job, wait)) return { state: "blocked", retryAfterMs: POLL_INTERVAL };
        runsBeside = true;
      }
    }

    // The statement may now use the connection. First run the checks that can reject it, for example because it would
    // inherit another transaction's settings or snapshot, or would write in a read-only transaction.
    job.admit();
    statements.readWaits.checkWrite(statement);
    savepoints.start(transaction);
    try {
      await applyReadOnlyDefault(statements, transaction);
      await statements.snapshot.check(statement, transaction);
      if (!statement.traits.has("write")) await branch.protocol.beforeRead?.(statement.text);
      checkReadOnly(branch.dialect, transaction, statement);

      const waitsFirst = readWait && branch.protocol.readWait === "routine";
      const query = waitsFirst ? () => statements.readWaits.awaitWriters(readWait).then(job.query) : job.query;
      const result = await (runsBeside
        ? this.#runBeside({ ...job, query })
        : savepoints.run(scope, statement, query, job.mayCarry));
      return { state: "done", result };
    } finally {
      this.turns.progress++;
      if (transaction.singleStatement) await savepoints.commit(scope);
    }
  }

  /**
   * Reports whether the statement should wait and let the current transaction continue.
   *
   * As long as the request is making progress, that transaction may finish by itself, which avoids any overlap. The
   * statement therefore yields until the request is idle, with no timeout.
   *
   * There is one exception: the current transaction is a writer, and the statement comes from an unrelated task. This
   * resembles waiting for a lock and needs a timeout, so `#mustWaitFor` handles it instead.
   */
  #shouldYieldTo(current: LocalTransaction, job: Job, wait: Wait): boolean {
    const waitsAsForLock = current.written && !this.#isAwaitedByCurrent(job);
    return wait.activity !== "idle" && !waitsAsForLock;
  }

  /** Reports whether the code that issued a statement is definitely inside the current transaction. */
  #isIssuedInsideCurrent({ inside }: Job): boolean {
    const { current } = this.savepoints;
    return current !== undefined && inside.includes(current);
  }

  /**
   * Reports whether the current transaction is presumably awaiting this statement, so that waiting would deadlock.
   *
   * The library cannot always tell. If a transaction's code awaits an HTTP call and then queries the pool, the query is
   * indistinguishable from one sent by a background task that the transaction started. The library therefore makes the
   * assumption that lets the query succeed:
   *
   * - For a read, it assumes that the transaction is awaiting the result. The read can then run beside the transaction.
   * - For a write, it assumes a background task. The write then waits for the transaction to end.
   */
  #isAwaitedByCurrent(job: Job): boolean {
    const descendsFromCurrent = job.ancestors.some((ancestor) => ancestor === this.savepoints.current);
    return this.#isIssuedInsideCurrent(job) || (descendsFromCurrent && canRunBeside(job));
  }

  /**
   * Reports whether a statement must keep waiting for a transaction that cannot be suspended. Throws a conflict if the
   * wait has timed out and the statement cannot run beside that transaction.
   */
  #mustWaitFor(writer: LocalTransaction, job: Job, wait: Wait): boolean {
    if (this.#isAwaitedByCurrent(job)) return false;

    const isRead = canRunBeside(job);
    if (isRead && writer === this.#overdueWriter) return false;

    const { poolTimeout } = this.savepoints.branch.scope;
    if (!wait.hasTimedOut(writer, poolTimeout)) return true;

    this.#overdueWriter = writer;
    if (isRead) return false;

    const problem = `one had uncommitted writes and did not end within ${poolTimeout} ms, while another waited to write`;
    throw this.turns.failures.failConflict("lock-timeout", new NamedError(overlapMessage(problem)));
  }

  /**
   * Runs a read inside the current transaction's savepoints. That transaction's rollback would undo this statement too,
   * so the database must confirm that the statement does not write.
   */
  async #runBeside<T>(job: Job<T>): Promise<T> {
    if (!canRunBeside(job)) {
      throw this.savepoints.failOverlap(
        "one is still open with uncommitted writes, while another one, or a statement on the pool, needs to write",
      );
    }

    this.savepoints.noteReader();
    const { setReadOnly } = this.savepoints.branch.dialect;
    return setReadOnly ? this.#readInSavepoint(job, setReadOnly) : this.#readWithCounters(job);
  }

  /** Prevents writes with a temporary read-only savepoint (PostgreSQL). */
  async #readInSavepoint<T>({ scope, statement, query }: Job<T>, setReadOnly: string): Promise<T> {
    const { branch, statements, settings } = this.savepoints;
    const routines = branch.protocol.savepoints;
    const reader = scope.transaction;

    // Replace the writer's local settings with the reader's. The rollback below brings the writer's settings back.
    const guard = reader.mode.readOnly ? undefined : branch.protocol.writeGuard;
    branch.defer("SAVEPOINT concordat_read", guard?.before ?? setReadOnly);
    routines?.hideSettings();
    if (reader.suspendedSettings) routines?.resumeSettings(reader.suspendedSettings);
    await settings.save(reader, statement);

    try {
      const result = await statements.execute(statement, query);
      if (guard) branch.defer(guard.after);

      // The query may have called a stored function that changed a setting without the library's knowledge.
      // `hideSettings` and `suspendSettings` both detect this, so one of them must run before the rollback reverts the
      // setting. `suspendSettings` also saves the reader's settings for its later statements.
      if (reader.singleStatement) routines?.hideSettings();
      else reader.suspendedSettings = await routines?.suspendSettings();
      return result;
    } catch (error) {
      // If the read-only savepoint caused a write to be rejected, report the overlap. If the application itself
      // declared the transaction read-only, the write would have failed anyway, so keep the original error.
      const isCausedByOverlap = isRefusedWrite(error) && !reader.mode.readOnly;
      throw isCausedByOverlap ? this.#failHiddenWrite() : error;
    } finally {
      branch.defer("ROLLBACK TO SAVEPOINT concordat_read", "RELEASE SAVEPOINT concordat_read");
    }
  }

  /** Detects writes afterwards, by comparing the session's write counters (MariaDB and MySQL). */
  async #readWithCounters<T>({ statement, query }: Job<T>): Promise<T> {
    const { branch, statements } = this.savepoints;
    const before = await branch.writeCounters();

    return statements.execute(statement, query).finally(async () => {
      if (await branch.hasWrittenSince(before)) throw this.#failHiddenWrite();
    });
  }

  #failHiddenWrite(): Error {
    return this.savepoints.failOverlap(
      "one is still open with uncommitted writes, while a query outside it also writes",
    );
  }
}

/**
 * Reports whether a statement may run inside another transaction's savepoints. Such a statement cannot be rolled back
 * on its own, so it qualifies only if it leaves nothing to undo.
 */
function canRunBeside({ scope, statement }: Job): boolean {
  const hasLastingEffect = statement.traits.has("write") || statement.traits.has("session");
  const setsLocalInSavepoint = scope.parent !== undefined && statement.localSettings.length > 0;
  return !hasLastingEffect && !setsLocalInSavepoint;
}
