import type { EventEmitter } from "node:events";
import { race, within } from "../support/time.js";
import { messageOf } from "../wire/errors.js";
import { MAX_TIMEOUT, millis, qualifierOf } from "../wire/names.js";
import type { BranchState, Dialect, Protocol } from "./dialect.js";
import { type IsolationLevel, isolationIn, isStricter } from "./isolation.js";
import type { Pool } from "./pool.js";
import { type BranchScope, timeLeft } from "./scope.js";
import { explain, isFromDatabase, isSecondCall, type Step } from "./sql-error.js";

/** The version of the database's routines that this library needs. */
const SCHEMA_VERSION = 1;

/** How long one of the library's own steps may take before its connection counts as dead, in ms. */
export const STEP_TIMEOUT = 5000;

/** What has become of a one-phase commit. The cause is the error after which the outcome is unknown. */
export interface OnePhase {
  outcome: "committed" | "rolled-back" | "unknown";
  cause?: unknown;
}

/**
 * One database transaction on a connection of one pool, from its begin to its end: see prepare.ts, one-phase.ts and
 * settle.ts. It does not know the request that uses it, but gets a scope. Only one method that sends SQL may run at a time.
 */
export class Branch implements BranchState {
  readonly protocol: Protocol;
  connection?: EventEmitter;
  state: "new" | "running" | "prepared" | "ended" = "new";
  receipt = "";
  qualifier = "";
  /** Until when a service asks for its outcome, in ms since 1970, or 0. It is set before the prepare. */
  watchedUntil = 0;
  /** Its prepare has been sent. */
  mayBePrepared = false;
  /** Is set if it has asked the database to commit in one phase. */
  onePhase?: OnePhase;
  /** The database has confirmed the rollback of the running branch. */
  rolledBack = false;
  /** Why the branch cannot go on. */
  lost?: Error;
  /** The request's failure has happened in this database. */
  causedFailure = false;
  /** The request that began it has declared it independent. */
  independent = false;
  /** Its isolation level, unless that is the session's default and nobody has asked for it. */
  knownIsolation?: IsolationLevel;
  /** The number of calls in a held branch, and otherwise 0. Each has a savepoint, which stays open. */
  depth: number;
  /** An earlier call has used it, whose work cannot be repeated without a retry of the run. */
  hasEarlierCalls = false;
  /** Is called once, when the connection has left the branch. */
  onRelease?: () => void;

  // The user of the branch says what the application has sent.

  /** An INSERT, UPDATE or DELETE has succeeded. */
  modifiedRows = false;
  /** A statement other than INSERT, UPDATE, DELETE or REPLACE was sent. */
  mayHaveRead = false;
  /** How many statements of all its requests have looked like writes. */
  writeStatements = 0;
  /** A statement of the current request has failed, has written, or has looked like a write. */
  seemsWritten = false;
  /** The current request has set a lock timeout of its own, and so expects that error. */
  ownLockTimeout = false;
  /** The session may have state that the application did not mean to leave in the pool. */
  dirtySession = false;

  /** An earlier local transaction or call has chosen the level, which may be weaker than the session's default. */
  #isolationIsLocal = false;
  #deferred: string[] = [];
  #rejectQuery?: (error: unknown) => void;
  #inStatement = false;

  /** A held branch stays open between calls. The dialect differs from the pool's only in test mode. */
  constructor(
    public scope: BranchScope,
    readonly pool: Pool,
    readonly dialect: Dialect,
    readonly held = false,
  ) {
    this.depth = held ? 1 : 0;
    this.protocol = dialect.protocol(this);
  }

  /** Gives a held branch to its next request. */
  passTo(scope: BranchScope): void {
    this.scope = scope;
    this.seemsWritten = false;
    this.ownLockTimeout = false;
    this.#isolationIsLocal = this.knownIsolation !== undefined && !scope.isolation;
    this.hasEarlierCalls = true;
  }

  get callSavepoint(): string {
    return `SAVEPOINT concordat_call_${this.depth}`;
  }

  /** Marks where the current call begins in a held branch. */
  setCallSavepoint(): void {
    this.defer(this.callSavepoint);
  }

  /** Makes `seemsWritten` cover the writes of stored functions, which only the database knows of. */
  async noteHiddenWrites(): Promise<void> {
    if (this.state === "running") this.seemsWritten ||= (await this.protocol.callHasWritten?.()) ?? true;
  }

  /**
   * Takes a connection. Pools can deadlock as locks do, so a run that may hold something waits for a busy pool only as
   * long as for a lock. Opening a new connection is no such wait.
   */
  async connect(mayDeadlock: boolean): Promise<void> {
    const { scope, pool } = this;
    const limit = scope.poolTimeout;
    const conflict = new AbortController();
    const timer = setInterval(() => mayDeadlock && pool.exhausted() && conflict.abort(), limit);

    try {
      await this.acquire(MAX_TIMEOUT, AbortSignal.any([scope.signal, conflict.signal]));
    } catch (error) {
      if (!conflict.signal.aborted) {
        scope.failures.unavailable ||= !scope.signal.aborted;
        throw error;
      }
      throw scope.failures.failConflict("lock-timeout", new Error(`the pool had no free connection for ${limit} ms`));
    } finally {
      clearInterval(timer);
    }
  }

  async acquire(timeout: number, signal?: AbortSignal): Promise<void> {
    const acquired = this.pool.acquire();
    try {
      this.connection = await within(timeout, signal, (signal) => race(acquired, signal));
      this.connection.on("error", this.sever);
    } catch (error) {
      // A pool cannot cancel a wait, so the connection may still come.
      acquired.then((connection) => this.pool.release(connection, false)).catch(() => {});
      throw error;
    }
  }

  /**
   * Decides whether the session of a branch that has succeeded may return to the pool. The application has left a
   * released connection as it intended, but can no longer reset one that it still has. In a hold, the reset may have
   * been part of a call that was undone.
   */
  noteEndOfWork(hasChangedState: boolean): void {
    if (!this.held) this.dirtySession = hasChangedState;
  }

  release(broken = false): void {
    const { connection } = this;
    const discard = broken || this.dirtySession;
    this.connection = undefined;
    this.dirtySession = false;
    this.#deferred = [];

    if (!discard) connection?.off("error", this.sever);
    if (connection) this.pool.release(connection, discard);

    this.onRelease?.();
    this.onRelease = undefined;
  }

  /** Closes the connection, which rolls back a running branch. */
  readonly sever = (cause: unknown): void => {
    this.lost ??= new Error(`the branch was lost with its connection: ${messageOf(cause)}`, { cause });
    this.#rejectQuery?.(cause);
    this.release(true);
  };

  /** Closes the connection if work of the application does not end soon. It needs no turn. */
  interrupt(): void {
    const { scope } = this;

    setTimeout(() => {
      if (!this.#inStatement || this.scope !== scope) return;
      this.sever(this.scope.signal.reason);

      // The database may go on with the statement, and keep its locks.
      const kill = this.qualifier && this.dialect.kill?.(this.qualifier);
      if (kill) void this.#sendAside(kill).catch(() => {});
    }, 100).unref();
  }

  /** Sends a statement on another connection. */
  async #sendAside(statement: string): Promise<void> {
    const { pool } = this;
    const connection = await pool.acquire();
    const sent = pool.query(connection, statement);
    await within(1000, undefined, (signal) => race(sent, signal)).then(
      () => pool.release(connection, false),
      (error) => pool.release(connection, !isFromDatabase(error)),
    );
  }

  /** Runs work of the application, which `interrupt` may cut short. */
  async interruptible<T>(work: () => Promise<T>): Promise<T> {
    this.#inStatement = true;
    try {
      return await work();
    } finally {
      this.#inStatement = false;
    }
  }

  /** Closes the connection if a step hangs. */
  limit<T>(timeout: number, step: () => Promise<T>): Promise<T> {
    const hang = () => this.sever(new Error("the database did not answer"));
    const timer = setTimeout(hang, Math.max(timeout, STEP_TIMEOUT));
    return step().finally(() => clearTimeout(timer));
  }

  /** Rejects when the connection is closed, after which a driver may never answer. */
  send<T>(query: (connection: EventEmitter) => Promise<T>): Promise<T> {
    return new Promise((resolve, reject) => {
      if (!this.connection) throw this.lost;
      this.#rejectQuery = reject;
      query(this.connection).then(resolve, reject);
    });
  }

  /** Sends statements before the next one. That saves round trips if the dialect batches statements. */
  defer(...statements: string[]): void {
    this.#deferred.push(...statements);
  }

  dropDeferred(): void {
    this.#deferred = [];
  }

  /** Like defer. The result takes them back and returns true, unless they have been sent or others have followed. */
  deferRevocably(...statements: string[]): () => boolean {
    const queue = this.#deferred;
    const length = queue.push(...statements);

    return () => {
      const areLast = this.#deferred === queue && queue.length === length;
      if (areLast) queue.length -= statements.length;
      return areLast;
    };
  }

  /** Runs statements of the library until one fails, and returns the rows of the last, separated by spaces. */
  async sql(...statements: string[]): Promise<string> {
    const all = [...this.#deferred, ...statements];
    this.#deferred = [];

    try {
      return await this.#sendAll(all);
    } catch (error) {
      const corrected = this.protocol.beginAgain?.(error, all);
      if (!corrected) throw error;
      return this.#sendAll(corrected);
    }
  }

  async #sendAll(statements: string[]): Promise<string> {
    const texts = this.dialect.batchesStatements && statements.length > 1 ? [statements.join("; ")] : statements;

    let rows: string[] = [];
    for (const text of texts) rows = await this.send((connection) => this.pool.query(connection, text));
    return rows.join(" ");
  }

  /** Like sql, between the application's statements. After an error the branch's state is unknown, so it is lost. */
  async step(...statements: string[]): Promise<string> {
    if (this.lost) throw this.lost;
    try {
      return await this.sql(...statements);
    } catch (cause) {
      this.lost ??= this.explain(cause, "use");
      throw this.lost;
    }
  }

  /** Returns the error for the application after one of the library's own statements has failed. */
  explain(cause: unknown, step: Step): Error {
    this.causedFailure = !isSecondCall(cause); // a second call names its participant itself
    return explain(cause, step, this.scope, this.hasEarlierCalls);
  }

  /** The arguments of the routine that begins a branch. */
  get beginArguments(): string {
    const { run, lockTimeout, independent } = this.scope;
    const participant = this.pool.participant ? `'${this.pool.participant}'` : "NULL";
    return `'${run}', ${millis(timeLeft(this.scope))}, ${millis(lockTimeout)}, ${independent}, ${participant}, ${SCHEMA_VERSION}`;
  }

  setReceipt(receipt: string): void {
    const qualifier = qualifierOf(receipt, this.scope.run);
    if (!qualifier) throw new Error(`the database returned the malformed receipt "${receipt}"`);
    this.receipt = receipt;
    this.qualifier = qualifier;
  }

  /** Begins the branch if necessary. It fails the run if the branch has a weaker isolation level than wanted. */
  async ensureRunning(wanted?: IsolationLevel | "default"): Promise<void> {
    if (this.lost) throw this.lost;
    const { scope } = this;
    let level = wanted === "default" ? undefined : wanted;

    if (this.state === "new") {
      this.state = "running";
      this.independent = scope.independent;
      return this.protocol.begin(this.#chooseIsolation(level)).catch((error: Error) => {
        scope.failures.unavailable ||= !scope.failures.failure && !scope.signal.aborted;
        this.lost ??= error; // outside a transaction, later statements would commit by themselves
        throw error;
      });
    }

    if (wanted === "default" && this.#isolationIsLocal) {
      this.#isolationIsLocal = false;
      level = await this.#defaultIsolation();
    }

    // The route of a later call may ask for more than the one that has begun the branch.
    if (scope.isolation && (!level || isStricter(scope.isolation, level))) level = scope.isolation;
    if (!level || !isStricter(level, await this.isolation())) return;

    const [fixedBy, owner] = this.hasEarlierCalls
      ? ["an earlier call", "the whole service"]
      : ["the request's first statement", "the route or the transaction function"];
    throw scope.failures.fail(
      "rollback-only",
      `the isolation level comes too late: this work needs ${level}, but ${fixedBy} has fixed it at ` +
        `${this.knownIsolation}; give ${owner} the option isolation: "${level}"`,
    );
  }

  /** Returns the level with which the branch starts: the stricter of the route's and its first local transaction's. */
  #chooseIsolation(wanted?: IsolationLevel): IsolationLevel | undefined {
    const route = this.scope.isolation;
    this.knownIsolation = !wanted || (route && isStricter(route, wanted)) ? route : wanted;
    this.#isolationIsLocal = wanted !== undefined && !route;
    return this.knownIsolation;
  }

  /** Returns the level of the running branch. */
  async isolation(): Promise<IsolationLevel> {
    this.knownIsolation ??= await this.#defaultIsolation();
    return this.knownIsolation;
  }

  /** Reports whether that level promises to prevent lost updates. */
  async preventsLostUpdates(): Promise<boolean> {
    const level = await this.isolation();
    const { selectSnapshotIsolation } = this.dialect;
    if (level === "repeatable read" && selectSnapshotIsolation) {
      return (await this.step(selectSnapshotIsolation)) === "ON";
    }
    return isStricter(level, "read committed");
  }

  async #defaultIsolation(): Promise<IsolationLevel> {
    return isolationIn(await this.step(this.dialect.selectDefaultIsolation)) ?? "read uncommitted";
  }

  /** Returns a value that changes whenever the session writes a row, if the dialect has write counters. */
  async writeCounters(): Promise<string> {
    const { selectWriteCounters } = this.dialect;
    return selectWriteCounters ? this.step(selectWriteCounters) : "";
  }

  /** Takes an earlier result of `writeCounters`. A counter that cannot be read counts as a write. */
  async hasWrittenSince(counters?: string): Promise<boolean> {
    const current = await this.writeCounters();
    const isUnreadable = current === "" && this.dialect.selectWriteCounters !== undefined;
    return isUnreadable || current !== counters;
  }
}
