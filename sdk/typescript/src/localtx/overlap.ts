// Runs the application's local transactions as savepoints on the one connection of a branch.
//
// Two transactions on one connection do not lock each other out, and the rollback of one would undo the other. So only
// one of them, the current one, has savepoints, and the statements of the others wait until it ends.
//
// But the current one may itself be awaiting such a statement. If it has only read, it is suspended as soon as the
// request has nothing else to do. If it has written, a read of its own code runs beside it, and a write of its own code
// fails the run. Any other statement waits for it as for a lock. After the lock timeout, a read runs beside it, and a
// write has a conflict.

import { type Branch, CACHED_SUBTRANSACTIONS } from "../branch/branch.js";
import { codes, databaseError } from "../branch/sqlerror.js";
import type { Request } from "../request/request.js";
import { Mutex } from "../support/mutex.js";
import { SharedReads } from "./sharedreads.js";
import { isStricter } from "./sqltext/control.js";
import { type Statement, UNKNOWN_SETTING } from "./sqltext/sqltext.js";
import type { LocalTransaction, Scope } from "./transaction.js";

/** One turn of the event loop, in ms. Within it, an ORM sends the next statement of a transaction. */
const LOOP_TURN = 1;
/** How often a waiting statement looks for the end of a call and for a failure of the run, in ms. */
const POLL_INTERVAL = 20;

/** A session's read-only default applies when a transaction begins, and so not to a savepoint. */
const APPLY_READ_ONLY_DEFAULT =
  "SELECT pg_catalog.set_config('transaction_read_only', 'on', true)" +
  " WHERE pg_catalog.current_setting('default_transaction_read_only')::pg_catalog.bool";

export function overlapMessage(problem: string): string {
  return (
    `local transactions of one request overlap: ${problem}. They share one connection, ` +
    "so run them one after the other, or do all the work in one of them"
  );
}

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
  /** PostgreSQL has rolled back a transaction that had only read with locks. */
  releasedLocks = false;

  #current?: LocalTransaction;
  /** The scopes of the current transaction that have a savepoint. Each is named after its index. */
  #savepoints: Scope[] = [];
  /** The transactions that have run a statement and have not ended. */
  readonly #started = new Set<LocalTransaction>();
  #statements = 0;
  /** A transaction that has changed a setting which the library cannot restore. */
  #withUnknownSetting?: LocalTransaction;
  /** The writer that a statement has waited for in vain, for the whole lock timeout. */
  #overdueWriter?: LocalTransaction;

  // Single reads have their own queue. The current transaction may await one, which must then overtake the others.
  readonly #singleReads = new Mutex();
  readonly #otherStatements = new Mutex();
  readonly #sleepers = new Set<() => void>();
  readonly #sharedReads?: SharedReads;

  constructor(
    private readonly branch: Branch,
    private readonly request: Request,
  ) {
    const shared = this.#postgres?.shared;
    if (shared) this.#sharedReads = new SharedReads(branch, shared);
  }

  get #postgres() {
    return this.branch.protocol.savepoints;
  }

  /** Runs a statement when its transaction may use the connection. It takes the request's turn itself. */
  run<T>(job: Job<T>): Promise<T> {
    const { transaction } = job.scope;
    if (transaction === this.#current || this.#comesFromCurrent(job)) return this.#runWhenPossible(job);

    const queue = transaction.singleStatement && canRunBeside(job) ? this.#singleReads : this.#otherStatements;
    return queue.run(() => this.#runWhenPossible(job));
  }

  #comesFromCurrent({ inside }: Job): boolean {
    return this.#current !== undefined && inside.includes(this.#current);
  }

  async #runWhenPossible<T>(job: Job<T>): Promise<T> {
    const { branch, request } = this;
    const wait: Wait = { idle: false, deadline: 0 };
    let slept = false;
    let progress = request.progress;

    // Progress is counted and not timed, so that a slow machine does not make a busy transaction look idle.
    const attempt = () => {
      request.check(); // a held branch may be serving the next call by now

      wait.idle = slept && progress === request.progress && request.calls === 0 && request.ownership.delivering === 0;
      progress = request.progress;
      return branch.interruptible(() => this.#attempt(job, wait));
    };

    for (;;) {
      const outcome = await request.inTurn(attempt);
      if ("result" in outcome) return outcome.result;

      slept = progress === request.progress;
      if (slept) await this.#sleep(request.calls > 0 ? POLL_INTERVAL : outcome.sleep);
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
    const { branch } = this;
    const { transaction } = job.scope;

    const isolation = job.statement.isolation ?? transaction.mode.isolation;
    await branch.ensureRunning(isolation ?? (transaction.singleStatement ? undefined : "default"));

    let other = this.#current === transaction ? undefined : this.#current;
    const mayGoOn = wait.idle || (other?.written && !this.#isOwnCode(job));
    if (other && !mayGoOn) return { sleep: LOOP_TURN };
    if (other && (await this.#suspend(other))) other = undefined;
    if (other && this.#mustAwait(other, job, wait)) return { sleep: POLL_INTERVAL };

    job.admit();
    this.#start(transaction);
    try {
      await branch.protocol.beforeStatement?.(job.statement, transaction);
      if (!this.#postgres) checkReadOnly(job);
      return { result: await (other ? this.#runBeside(other, job) : this.#runAsCurrent(job)) };
    } finally {
      this.request.progress++;
      if (transaction.singleStatement) await this.commit(job.scope);
    }
  }

  /**
   * Whether a statement counts as one of the current transaction's own code, which that cannot wait for. After a timer
   * or a call, such code looks like a task that the transaction has started, and a write of such a task can wait.
   */
  #isOwnCode(job: Job): boolean {
    const descendsFromCurrent = job.ancestors.some((ancestor) => ancestor === this.#current);
    return this.#comesFromCurrent(job) || (descendsFromCurrent && canRunBeside(job));
  }

  /** Whether a statement must go on waiting for a writer. If it cannot run beside it, the lock timeout is a conflict. */
  #mustAwait(writer: LocalTransaction, job: Job, wait: Wait): boolean {
    if (this.#isOwnCode(job) || (writer === this.#overdueWriter && canRunBeside(job))) return false;

    const { poolTimeout } = this.request;
    if (wait.writer !== writer) {
      wait.writer = writer;
      wait.deadline = performance.now() + poolTimeout;
    }
    if (performance.now() < wait.deadline) return true;

    this.#overdueWriter = writer;
    if (canRunBeside(job)) return false;

    const problem = `one has written and did not end within ${poolTimeout} ms, while another waited to write`;
    throw this.request.failConflict("lock-timeout", overlapMessage(problem));
  }

  /** Records a statement of a transaction, unless it would see what it must not. */
  #start(transaction: LocalTransaction): void {
    if (this.#withUnknownSetting && this.#withUnknownSetting !== transaction) {
      throw this.request.fail(
        "rollback-only",
        "another local transaction has changed a setting that cannot be restored, so this statement would inherit it; " +
          "give set_config a literal or a parameter as its name and scope, and use one scope for a setting in each statement",
      );
    }

    const { isolation } = transaction.mode;
    if (transaction.stale && isolation && isStricter(isolation, "read committed")) {
      throw this.#failOverlap(`one at the level ${isolation} would see what another has written since its first read`);
    }

    transaction.lastStatement = ++this.#statements;
    transaction.firstStatement ||= this.#statements;
    this.#started.add(transaction);
  }

  async #runAsCurrent<T>({ scope, statement, query }: Job<T>): Promise<T> {
    const { branch } = this;
    const { transaction } = scope;
    const { singleStatement, mode } = transaction;
    const sharesSavepoint = await this.#sharedReads?.join(statement, singleStatement);
    this.#current = transaction;

    // In PostgreSQL an error aborts the whole transaction, so even a single statement needs a savepoint.
    if (sharesSavepoint) this.#savepoints.push(scope);
    else if (this.#postgres || !singleStatement) this.#setSavepoints(scope);
    transaction.written ||= statement.traits.has("write") && !mode.readOnly;

    if (this.#postgres) {
      if (statement.traits.has("write")) {
        const isFirstWrite = transaction.onlyLocked === undefined;
        if (isFirstWrite && ++branch.subtransactions === CACHED_SUBTRANSACTIONS)
          this.request.hasManySubtransactions = true;
        transaction.onlyLocked = statement.isLockingRead && transaction.onlyLocked !== false;
      }
      transaction.changedSession ||= statement.traits.has("session");
      if (mode.readOnly) branch.defer("SET LOCAL transaction_read_only = on");
      await this.#saveSettings(transaction, statement);
    } else if (!transaction.written) {
      const mayBeAsked = !singleStatement || mode.readOnly || this.#started.size > 1;
      if (mayBeAsked) transaction.counters ??= await branch.writeCounters();
    }

    try {
      const result = await branch.execute(statement, query);
      const session = statement.sessionSettings.filter(isKnown);
      if (session.length > 0) this.#postgres?.keepSettings(session);
      return result;
    } catch (error) {
      // PostgreSQL has discarded the scope's work. Rolling back now lets other transactions use the connection.
      if (this.#postgres && codes(error).state) {
        await this.#undo(scope).catch(() => {}); // the branch is then lost
        if (sharesSavepoint && !this.#doomed) await this.#checkUndoneReads(error);
      }
      throw error;
    }
  }

  /** The rollback after a failed read has also undone the earlier reads in its savepoint, which seem committed. */
  async #checkUndoneReads(cause: unknown): Promise<void> {
    if (!(await this.#sharedReads?.hasWritten())) return;

    throw this.request.fail(
      "rollback-only",
      "a read has written, as through a view, and the rollback after the error of a later read may have undone that; " +
        "run the read that writes in a local transaction of its own",
      { cause },
    );
  }

  #setSavepoints(innermost: Scope): void {
    for (const scope of innermost.path.slice(this.#savepoints.length)) {
      this.branch.defer(`SAVEPOINT concordat_${this.#savepoints.length}`);
      this.#savepoints.push(scope);

      const followsDefault = !scope.parent && scope.transaction.mode.readOnly === undefined;
      if (this.#postgres && followsDefault && this.branch.readOnlyMayDiffer) this.branch.defer(APPLY_READ_ONLY_DEFAULT);
      this.#resumeSettings(scope.transaction);
    }
  }

  #releaseSavepoints(from: number): void {
    // In MariaDB and MySQL, the next savepoint with that name replaces it.
    if (this.#postgres) this.branch.defer(`RELEASE SAVEPOINT concordat_${from}`);
    this.#savepoints.length = from;
  }

  /** SET LOCAL outlives the release of a savepoint, so the next local transaction would inherit a tenant or a role. */
  async #saveSettings(transaction: LocalTransaction, { localSettings, sessionSettings }: Statement): Promise<void> {
    transaction.savedSettings ||= localSettings.length > 0;

    const hasBothScopes = localSettings.some((name) => sessionSettings.includes(name));
    const cannotRestore = hasBothScopes || ![...localSettings, ...sessionSettings].every(isKnown);
    if (transaction.savedSettings && cannotRestore) this.#withUnknownSetting = transaction;

    // In a hold, even the settings of the session must end with their call.
    const mustSave = localSettings.length > 0 || (this.branch.held && sessionSettings.length > 0);
    if (mustSave) await this.#postgres?.saveSettings(localSettings.filter(isKnown), sessionSettings.filter(isKnown));
  }

  #resumeSettings(transaction: LocalTransaction): void {
    if (transaction.suspendedSettings) this.#postgres?.resumeSettings(transaction.suspendedSettings);
    transaction.suspendedSettings = undefined;
  }

  /** Asks the database if necessary, because a statement that looks like a read may have written. */
  async hasWritten(transaction: LocalTransaction): Promise<boolean> {
    if (transaction !== this.#current) return false;

    transaction.written ||= this.#postgres
      ? await this.#postgres.hasWritten()
      : transaction.counters !== (await this.branch.writeCounters());
    return transaction.written;
  }

  /** Releases the savepoints of the current transaction, unless its rollback would need them. */
  async #suspend(transaction: LocalTransaction): Promise<boolean> {
    const hasNestedSettings = transaction.savedSettings && this.#savepoints.length > 1;
    if (transaction.changedSession || hasNestedSettings || (await this.hasWritten(transaction))) return false;

    transaction.suspendedSettings = await this.#postgres?.suspendSettings();
    if (transaction.suspendedSettings && this.#savepoints.length > 1) {
      // A function has changed a setting, perhaps in a savepoint whose rollback must undo that.
      transaction.savedSettings = true;
      this.#resumeSettings(transaction);
      return false;
    }

    transaction.counters = undefined;
    this.#vacate();
    return true;
  }

  /** Frees the connection for the next transaction. */
  #vacate(): void {
    if (this.#savepoints.length > 0) this.#releaseSavepoints(0);
    this.#current = undefined;
    this.request.progress++;
    for (const wake of this.#sleepers) wake();
  }

  /** Runs a read inside the savepoints of a writer. It must not write, because the writer's rollback would undo that. */
  async #runBeside<T>(writer: LocalTransaction, job: Job<T>): Promise<T> {
    if (!canRunBeside(job)) {
      throw this.#failOverlap("one has written and is still open, while another or a statement on the pool must write");
    }

    for (const scope of this.#savepoints) scope.seenByReader ||= writer.written;
    return this.#postgres ? this.#readInSavepoint(job) : this.#readWithCounters(job);
  }

  async #readInSavepoint<T>({ scope, statement, query }: Job<T>): Promise<T> {
    const { branch } = this;
    const reader = scope.transaction;

    branch.defer("SAVEPOINT concordat_read", "SET LOCAL transaction_read_only = on");
    this.#postgres?.hideSettings(); // those of the writer
    if (reader.suspendedSettings) this.#postgres?.resumeSettings(reader.suspendedSettings);
    await this.#saveSettings(reader, statement);

    // The rollback would release a lock that a function has taken for the rest of the reader's transaction.
    const watchesLocks = !reader.singleStatement && !statement.changesSessionLocks;
    if (watchesLocks) this.#postgres?.rememberLocks?.();

    try {
      const result = await branch.execute(statement, query);
      if (watchesLocks) this.#postgres?.refuseNewLocks?.();

      // Both compare the reader's settings, before the rollback would hide a change.
      if (reader.singleStatement) this.#postgres?.hideSettings();
      else reader.suspendedSettings = await this.#postgres?.suspendSettings();
      return result;
    } catch (error) {
      throw codes(error).state === "25006" && !reader.mode.readOnly ? this.#failHiddenWrite() : error;
    } finally {
      branch.defer("ROLLBACK TO SAVEPOINT concordat_read", "RELEASE SAVEPOINT concordat_read");
    }
  }

  async #readWithCounters<T>({ statement, query }: Job<T>): Promise<T> {
    const { branch } = this;
    const before = await branch.writeCounters();

    return branch.execute(statement, query).finally(async () => {
      if (before !== (await branch.writeCounters())) throw this.#failHiddenWrite();
    });
  }

  #failHiddenWrite(): Error {
    return this.#failOverlap("one has written and is still open, while a query outside it writes too");
  }

  #failOverlap(problem: string): Error {
    return this.request.fail("rollback-only", overlapMessage(problem));
  }

  /** The whole branch will be rolled back, and its connection may accept no statement. */
  get #doomed(): boolean {
    return Boolean(this.branch.lost || this.request.failure) || this.branch.state !== "running";
  }

  /** Ends a scope and keeps its work. It needs the request's turn. */
  async commit(scope: Scope): Promise<void> {
    const { transaction } = scope;
    if (scope.parent) {
      if (this.#savepoints.includes(scope)) this.#releaseSavepoints(this.#savepoints.indexOf(scope));
      return;
    }

    this.#started.delete(transaction);
    if (transaction !== this.#current) return;

    try {
      if (!this.#doomed) await this.#checkCommit(transaction);

      if (this.#sharedReads?.isOpen) {
        this.#sharedReads.leave();
        this.#savepoints.length = 0;
      } else {
        this.#postgres?.restoreSettings();
      }
    } finally {
      this.#vacate();
    }
  }

  async #checkCommit(transaction: LocalTransaction): Promise<void> {
    const earlierReaders = [...this.#started].filter((other) => other.firstStatement < transaction.lastStatement);
    const mustNotWrite = transaction.mode.readOnly && !this.#postgres; // PostgreSQL enforces that itself
    const matters = transaction.stale || mustNotWrite || earlierReaders.length > 0;
    if (!matters || !(await this.hasWritten(transaction))) return;

    if (mustNotWrite) {
      const message = "a read-only local transaction has written; make it and its session read-write";
      throw this.request.fail("rollback-only", message);
    }
    if (transaction.stale && (await this.branch.preventsLostUpdates())) {
      throw this.#failOverlap(
        "one has read, another has written since, and now the first writes, which could lose an update that the isolation level protects",
      );
    }
    for (const reader of earlierReaders) reader.stale = true;
  }

  /** Ends a scope and undoes its work. It needs the request's turn. */
  async rollBack(scope: Scope): Promise<void> {
    scope.rolledBack = true;
    if (!scope.parent && !scope.failed && scope.transaction.onlyLocked) this.releasedLocks = true;
    await this.#undo(scope);
  }

  async #undo(scope: Scope): Promise<void> {
    const { branch } = this;
    if (!scope.parent) {
      this.#started.delete(scope.transaction);
      if (this.#withUnknownSetting === scope.transaction) this.#withUnknownSetting = undefined;
    }

    const index = this.#savepoints.indexOf(scope);
    if (index < 0) return;

    if (scope.seenByReader) {
      this.request.forbidSuccess(overlapMessage("one was rolled back after another could read its writes"));
    }
    try {
      if (!this.#doomed) await branch.step(`ROLLBACK TO SAVEPOINT concordat_${index}`);
    } finally {
      this.#releaseSavepoints(index);
      if (!scope.parent) this.#vacate();
    }
  }
}

function isKnown(setting: string): boolean {
  return setting !== UNKNOWN_SETTING;
}

/** MariaDB and MySQL have no read-only savepoints. */
function checkReadOnly({ scope, statement }: Job): void {
  if (scope.transaction.mode.readOnly && statement.modifiesRows) {
    const fields = { code: "ER_CANT_EXECUTE_IN_READ_ONLY_TRANSACTION", errno: 1792, sqlState: "25006" };
    throw databaseError("Cannot execute statement in a READ ONLY transaction", fields);
  }
}

/** A read beside a writer keeps no savepoint, so it cannot leave anything that the application may roll back in part. */
function canRunBeside({ scope, statement: { traits, localSettings } }: Job): boolean {
  return !traits.has("write") && !traits.has("session") && !(scope.parent && localSettings.length > 0);
}
