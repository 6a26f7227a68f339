// Decides when each local transaction of a request may use the one connection of a branch.
//
// Two transactions on one connection do not lock each other out, and the rollback of one would undo the other. So only
// one of them, the current one, has savepoints, and the statements of the others wait until it ends.
//
// But the current one may itself be awaiting such a statement. If it has only read, it is suspended as soon as the
// request has nothing else to do. If it has written, a read of its own code runs beside it, and a write of its own code
// fails the run. Any other statement waits for it as for a lock. After the lock timeout, a read runs beside it, and a
// write has a conflict.

import { isRefusedWrite } from "../branch/sql-error.js";
import { Mutex } from "../support/mutex.js";
import { applyReadOnlyDefault, checkReadOnly } from "./read-only.js";
import type { Savepoints } from "./savepoint.js";
import type { Statement } from "./sqltext/sqltext.js";
import { type LocalTransaction, overlapMessage, type Scope } from "./transaction.js";
import type { Turns } from "./turns.js";

/** One turn of the event loop, in ms. Within it, an ORM sends the next statement of a transaction. */
const LOOP_TURN = 1;
/** How often a waiting statement looks for the end of a call and for a failure of the run, in ms. */
const POLL_INTERVAL = 20;

/** What a statement knows from its earlier attempts. */
interface Wait {
  /** The request has done nothing for a turn of the event loop. */
  idle: boolean;
  /** The writer that it waits for, and the end of that wait by `performance.now()`. */
  writer?: LocalTransaction;
  deadline: number;
}

/** A statement of the application on its way to the database. */
export interface Job<T = unknown> {
  scope: Scope;
  statement: Statement;
  /** The transactions that its sender is known to be inside. They are probably waiting for it. */
  inside: readonly LocalTransaction[];
  /** The transactions in which its sender's chain of awaits and callbacks has started. */
  ancestors: readonly LocalTransaction[];
  /** Is called when the statement's turn has come, and may refuse it. */
  admit(): void;
  query(): Promise<T>;
}

export class Scheduler {
  /** The writer that a statement has waited for in vain, for the whole lock timeout. */
  #overdueWriter?: LocalTransaction;

  // Single reads have their own queue. The current transaction may await one, which must then overtake the others.
  readonly #singleReads = new Mutex();
  readonly #otherStatements = new Mutex();
  readonly #sleepers = new Set<() => void>();

  constructor(
    private readonly savepoints: Savepoints,
    private readonly turns: Turns,
  ) {
    savepoints.onVacate = () => {
      for (const wake of this.#sleepers) wake();
    };
  }

  /** Runs a statement when its transaction may use the connection. It takes the request's turn itself. */
  run<T>(job: Job<T>): Promise<T> {
    const { transaction } = job.scope;
    if (transaction === this.savepoints.current || this.#comesFromCurrent(job)) return this.#runWhenPossible(job);

    const queue = transaction.singleStatement && canRunBeside(job) ? this.#singleReads : this.#otherStatements;
    return queue.run(() => this.#runWhenPossible(job));
  }

  #comesFromCurrent({ inside }: Job): boolean {
    return this.savepoints.current !== undefined && inside.includes(this.savepoints.current);
  }

  async #runWhenPossible<T>(job: Job<T>): Promise<T> {
    const { turns } = this;
    const { branch } = this.savepoints;
    const wait: Wait = { idle: false, deadline: 0 };
    let slept = false;
    let progress = turns.progress;

    // Progress is counted and not timed, so that a slow machine does not make a busy transaction look idle.
    const attempt = () => {
      turns.check(); // a held branch may be serving the next call by now

      wait.idle = slept && progress === turns.progress && turns.calls === 0 && turns.ownership.delivering === 0;
      progress = turns.progress;
      return branch.interruptible(() => this.#attempt(job, wait));
    };

    for (;;) {
      const outcome = await turns.inTurn(attempt);
      if ("result" in outcome) return outcome.result;

      slept = progress === turns.progress;
      if (slept) await this.#sleep(turns.calls > 0 ? POLL_INTERVAL : outcome.sleep);
    }
  }

  /** Waits for ms, or until the current transaction ends. */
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

  /** Runs the statement, or returns how many ms to sleep before the next attempt. */
  async #attempt<T>(job: Job<T>, wait: Wait): Promise<{ result: T } | { sleep: number }> {
    const { savepoints } = this;
    const { branch, statements } = savepoints;
    const { scope, statement, query } = job;
    const { transaction } = scope;

    const isolation = statement.isolation ?? transaction.mode.isolation;
    await branch.ensureRunning(isolation ?? (transaction.singleStatement ? undefined : "default"));

    let other = savepoints.current === transaction ? undefined : savepoints.current;
    const mayGoOn = wait.idle || (other?.written && !this.#isOwnCode(job));
    if (other && !mayGoOn) return { sleep: LOOP_TURN };
    if (other && (await savepoints.suspend(other))) other = undefined;
    if (other && this.#mustAwait(other, job, wait)) return { sleep: POLL_INTERVAL };

    job.admit();
    savepoints.start(transaction);
    try {
      await applyReadOnlyDefault(statements, transaction);
      await statements.snapshot.check(statement, transaction);
      if (!statement.traits.has("write")) await branch.protocol.beforeRead?.();
      checkReadOnly(branch.dialect, transaction, statement);

      return { result: await (other ? this.#runBeside(job) : savepoints.run(scope, statement, query)) };
    } finally {
      this.turns.progress++;
      if (transaction.singleStatement) await savepoints.commit(scope);
    }
  }

  /**
   * Whether a statement counts as one of the current transaction's own code, which that cannot wait for. After a timer
   * or a call, such code looks like a task that the transaction has started, and a write of such a task can wait.
   */
  #isOwnCode(job: Job): boolean {
    const descendsFromCurrent = job.ancestors.some((ancestor) => ancestor === this.savepoints.current);
    return this.#comesFromCurrent(job) || (descendsFromCurrent && canRunBeside(job));
  }

  /** Whether a statement must go on waiting for a writer. If it cannot run beside it, the lock timeout is a conflict. */
  #mustAwait(writer: LocalTransaction, job: Job, wait: Wait): boolean {
    if (this.#isOwnCode(job) || (writer === this.#overdueWriter && canRunBeside(job))) return false;

    const { poolTimeout } = this.savepoints.branch.scope;
    if (wait.writer !== writer) {
      wait.writer = writer;
      wait.deadline = performance.now() + poolTimeout;
    }
    if (performance.now() < wait.deadline) return true;

    this.#overdueWriter = writer;
    if (canRunBeside(job)) return false;

    const problem = `one has written and did not end within ${poolTimeout} ms, while another waited to write`;
    throw this.turns.failures.failConflict("lock-timeout", overlapMessage(problem));
  }

  /** Runs a read inside the savepoints of a writer. It must not write, because the writer's rollback would undo that. */
  async #runBeside<T>(job: Job<T>): Promise<T> {
    if (!canRunBeside(job)) {
      throw this.savepoints.failOverlap(
        "one has written and is still open, while another or a statement on the pool must write",
      );
    }

    this.savepoints.noteReader();
    const { setReadOnly } = this.savepoints.branch.dialect;
    return setReadOnly ? this.#readInSavepoint(job, setReadOnly) : this.#readWithCounters(job);
  }

  async #readInSavepoint<T>({ scope, statement, query }: Job<T>, setReadOnly: string): Promise<T> {
    const { branch, statements, settings } = this.savepoints;
    const routines = branch.protocol.savepoints;
    const reader = scope.transaction;

    branch.defer("SAVEPOINT concordat_read", setReadOnly);
    routines?.hideSettings(); // those of the writer
    if (reader.suspendedSettings) routines?.resumeSettings(reader.suspendedSettings);
    await settings.save(reader, statement);

    try {
      const result = await statements.execute(statement, query);

      // Both compare the reader's settings, before the rollback would hide a change.
      if (reader.singleStatement) routines?.hideSettings();
      else reader.suspendedSettings = await routines?.suspendSettings();
      return result;
    } catch (error) {
      throw isRefusedWrite(error) && !reader.mode.readOnly ? this.#failHiddenWrite() : error;
    } finally {
      branch.defer("ROLLBACK TO SAVEPOINT concordat_read", "RELEASE SAVEPOINT concordat_read");
    }
  }

  async #readWithCounters<T>({ statement, query }: Job<T>): Promise<T> {
    const { branch, statements } = this.savepoints;
    const before = await branch.writeCounters();

    return statements.execute(statement, query).finally(async () => {
      if (await branch.hasWrittenSince(before)) throw this.#failHiddenWrite();
    });
  }

  #failHiddenWrite(): Error {
    return this.savepoints.failOverlap("one has written and is still open, while a query outside it writes too");
  }
}

/** A read beside a writer keeps no savepoint, so it cannot leave anything that the application may roll back in part. */
function canRunBeside({ scope, statement: { traits, localSettings } }: Job): boolean {
  return !traits.has("write") && !traits.has("session") && !(scope.parent && localSettings.length > 0);
}
