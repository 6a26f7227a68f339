// The code in this directory runs one database's part of a distributed transaction, called a "branch", on a connection
// from the application's own pool.
//
// A service must promise that its work can commit before it knows whether the other services will succeed. It therefore
// ends its database transaction with a prepare instead of a commit. A prepared transaction is durable and keeps its
// locks, and another connection can commit it or roll it back later.
//
// For example, a handler debits an account in PostgreSQL:
//
// 1. On first use, the branch takes a connection, sends BEGIN, and calls Concordat's stored routine begin_branch with
//    the run's id and timeouts. The branch's state changes from "not-begun" to "begun".
// 2. The handler's UPDATE runs on that connection.
// 3. The handler responds. The branch writes a marker row, which later proves whether it committed, and sends PREPARE
//    TRANSACTION. It is now "prepared", and its name goes to the caller as a "receipt".
// 4. The connection returns to the pool. Once the cluster has decided, the database's agent sends COMMIT PREPARED or
//    ROLLBACK PREPARED. If the branch belongs to the caller rather than to a service, the caller's library sends that
//    statement.
//
// A "held" branch postpones step 3: it stays open for further calls to the same service, and each call runs in its own
// savepoint.
//
// If the handler fails, the branch is rolled back at step 3. A branch that only read normally ends there too, without a
// receipt.
//
// prepare.ts, one-phase.ts and settle.ts finish a branch, and postgres.ts and mysql.ts supply the SQL. See
// docs/design/libraries/branch.md, and structure.md beside it.

import type { EventEmitter } from "node:events";
import { race, sleep } from "../support/time.js";
import { messageOf, NamedError, named, namedText } from "../wire/errors.js";
import type { InvalidSql } from "../wire/failures.js";
import { MAX_TIMEOUT, millis, qualifierOf } from "../wire/names.js";
import type { Waits } from "../wire/signing.js";
import { Call } from "./call.js";
import type { BranchState, Dialect, FirstStatement, Protocol } from "./dialect.js";
import { Effects } from "./effects.js";
import { classify, type Step } from "./error-table.js";
import { type IsolationLevel, isolationIn, isStricter, KnownIsolation } from "./isolation.js";
import type { Pool } from "./pool.js";
import type { Query, QueryOptions } from "./query.js";
import { type BranchScope, timeLeft } from "./scope.js";
import { markedConnections, SessionLocks } from "./session-locks.js";
import { explain, isFromDatabase, isLostSession, isMaintenance } from "./sql-error.js";
import { StateMachine } from "./state.js";
import { TrackedSettings } from "./tracked-settings.js";

/** How long the library's own statements may take before the connection is considered dead, in milliseconds. */
export const STEP_TIMEOUT = 5000;

/** The time between attempts to begin in a database that is briefly unavailable, in milliseconds. */
const MAINTENANCE_PAUSE = 100;

/** The pools on which a begin has succeeded. Before that, one may well fail, or have to be repeated. */
const provenPools = new WeakSet<Pool>();

const EXHAUSTED = Symbol("exhausted");

/** The outcome of a one-phase commit. If it is unknown, `cause` is the error that the commit returned. */
export interface OnePhase {
  outcome: "committed" | "rolled-back" | "unknown";
  cause?: unknown;
}

/**
 * One database transaction on a pooled connection. A branch sees its request only through a {@link BranchScope}.
 * Methods that send SQL must not run concurrently.
 */
export class Branch extends StateMachine implements BranchState {
  /** The database-specific SQL for beginning, preparing and ending this branch. */
  readonly protocol: Protocol;
  connection?: EventEmitter;

  // The code in ../localtx maintains these as it runs the application's statements.
  readonly effects = new Effects();
  readonly settings = new TrackedSettings();
  readonly sessionLocks = new SessionLocks();
  call = new Call();

  knownIsolation = new KnownIsolation();
  receipt = "";
  /** The last part of the receipt, which distinguishes this branch from the run's other branches. */
  qualifier = "";
  /**
   * A service with afterCommit callbacks polls the database for the branch's outcome. The database must remember the
   * outcome until this Unix time, in milliseconds. The value is 0 if the service does not poll.
   */
  watchedUntil = 0;
  /** Whether the prepare has been sent, even if it then failed. */
  triedToPrepare = false;
  /** Set if a one-phase commit was attempted. */
  onePhase?: OnePhase;
  /** The error that made the branch unusable. */
  lost?: Error;
  /** Whether the request's failure occurred in this database. */
  causedFailure = false;
  /** The last statement that this database rejected as invalid. */
  invalidSql?: InvalidSql;
  /** Whether the application declared that this work shares no rows with the run's other branches in the database. */
  independent = false;
  /** The number of calls on a held branch, each of which has an open savepoint. 0 if the branch is not held. */
  depth: number;
  /**
   * Whether the branch contains work from earlier calls, in which case losing the branch means retrying the whole
   * transaction.
   */
  hasEarlierCalls = false;
  /** Called once, when the branch releases its connection. */
  onRelease?: () => void;
  /** Takes a connection again, after the begin has waited for maintenance without one. */
  reconnect = (): Promise<void> => this.connect(true);
  /** The session may have leftover state, such as a role, that the connection's next user must not inherit. */
  dirtySession = false;

  /** The library's statements that are queued to be sent before the next query. */
  #deferred: string[] = [];
  /**
   * Rejects the query in progress. `disconnect` needs this, because a driver may leave the query's promise pending
   * forever once the connection is closed.
   */
  #rejectQuery?: (error: unknown) => void;
  /** Whether work passed to `interruptible` is running. */
  #inStatement = false;

  /** A `held` branch stays open between calls. `dialect` is the pool's dialect, except in test mode. */
  constructor(
    public scope: BranchScope,
    readonly pool: Pool,
    readonly dialect: Dialect,
    readonly held = false,
  ) {
    super();
    this.depth = held ? 1 : 0;
    this.protocol = dialect.protocol(this);
  }

  /** Hands a held branch over to the request that serves the next call. */
  passTo(scope: BranchScope): void {
    this.scope = scope;
    this.call = new Call();
    this.markResumed();
    this.knownIsolation.maybeLowered = this.knownIsolation.level !== undefined && !scope.isolation;
    this.hasEarlierCalls = true;
  }

  /** Fails the run if a statement has taken a whole lock timeout, whose error a handler may have hidden. */
  failIfSlow(milliseconds: number): void {
    const limit = this.protocol.lockTimeout;
    if (limit === undefined || milliseconds < limit || !this.#mayFail) return;

    this.causedFailure = true;
    this.scope.failures.failSlowStatement(limit);
  }

  /** Whether the request has not failed or ended for another reason. */
  get #mayFail(): boolean {
    const { scope } = this;
    return !scope.failures.failure && !scope.signal.aborted && timeLeft(scope) > 0;
  }

  /** The run's wait policy, or "checked" if the agent must not end the session, which would release older locks. */
  get waitPolicy(): Waits | "checked" {
    return this.sessionLocks.mayPredate ? "checked" : this.scope.waits;
  }

  get callSavepoint(): string {
    return `SAVEPOINT concordat_call_${this.depth}`;
  }

  /** Marks where the current call begins in a held branch. */
  setCallSavepoint(): void {
    this.defer(this.callSavepoint);
  }

  /**
   * Asks the database whether the current call has written, and updates `call.wrote`. The SQL text alone does not
   * reveal writes made by stored functions.
   */
  async noteHiddenWrites(): Promise<void> {
    if (this.isRunning) this.call.wrote ||= (await this.protocol.callHasWritten?.()) ?? true;
  }

  /**
   * Acquires a connection.
   *
   * Waiting for a pool can cause a deadlock: all its connections may be in use by transactions that are waiting for
   * this run's locks. Set `mayDeadlock` if the run may already hold locks. This method then throws a conflict if the
   * pool is still exhausted after `scope.poolTimeout`. The timeout does not apply if the pool is merely slow to open a
   * new connection.
   */
  async connect(mayDeadlock: boolean): Promise<void> {
    const { scope, pool } = this;
    const limit = scope.poolTimeout;
    const waitingSince = performance.now();
    const { promise: exhaustion, reject } = Promise.withResolvers<never>();
    const timer = mayDeadlock ? setInterval(() => pool.exhausted() && reject(EXHAUSTED), limit) : undefined;

    try {
      await this.acquire(MAX_TIMEOUT, scope.signal, exhaustion);
    } catch (error) {
      if (error !== EXHAUSTED) {
        scope.failures.unavailable ||= !scope.signal.aborted;
        throw error;
      }
      throw scope.failures.failConflict("exhausted", new Error(`the pool had no free connection for ${limit} ms`));
    } finally {
      clearInterval(timer);
      scope.failures.slowPool ||= performance.now() - waitingSince > 1000;
    }
  }

  /** Takes a connection from the pool, waiting at most `timeout` ms, or until `signal` or `giveUp` ends the wait. */
  async acquire(timeout: number, signal?: AbortSignal, giveUp?: Promise<never>): Promise<void> {
    const acquired = this.pool.acquire();
    try {
      this.connection = await race(giveUp ? Promise.race([acquired, giveUp]) : acquired, signal, timeout);
      this.connection.on("error", this.#loseSession);
      this.sessionLocks.mayPredate = markedConnections.has(this.connection);
    } catch (error) {
      // Pools cannot cancel a checkout, so release the connection if it arrives later.
      acquired.then((connection) => this.pool.release(connection, false)).catch(() => {});
      throw error;
    }
  }

  /**
   * Decides whether a successful branch's connection may return to the pool, or must be closed because of leftover
   * session state such as a role.
   *
   * As with any pool, an application that runs SET ROLE is trusted to reset the role before it releases the connection.
   * `hasChangedState` is true if the application changed the session and never released the connection. The change may
   * then still be in effect, so the connection must be closed.
   *
   * A held branch's connection is closed after any session change, because rolling back a call may have undone the
   * statement that reset the session.
   */
  noteEndOfWork(hasChangedState: boolean): void {
    if (!this.held) this.dirtySession = hasChangedState;
  }

  /** Returns the connection to its pool, or closes it if it is broken or has leftover session state. */
  release(broken = false): void {
    const { connection } = this;
    const discard = broken || this.dirtySession;
    this.connection = undefined;
    this.dirtySession = false;
    this.#deferred = [];

    if (!discard) connection?.off("error", this.#loseSession);
    if (connection) this.pool.release(connection, discard);

    this.onRelease?.();
    this.onRelease = undefined;
  }

  /** Closes the connection, which rolls back a running branch. */
  readonly disconnect = (cause: unknown): void => {
    this.lost ??= new NamedError(named("connection-lost", "the branch was lost with its connection").because(cause), {
      cause,
    });
    this.#rejectQuery?.(cause);
    this.release(true);
  };

  /**
   * Handles a session that the server or the network has ended. This is also how an agent ends a lock wait, as nothing
   * can catch it. Unless a PREPARE or COMMIT was sent, the branch has rolled back, so the run may be retried.
   */
  readonly #loseSession = (cause: unknown): void => {
    const isInUse = this.begin === "confirmed" && this.state === "begun" && !this.rollback;
    if (isInUse && !this.triedToPrepare && !this.onePhase && this.#mayFail) {
      this.causedFailure = true;
      this.lost ??= this.scope.failures.failConflict("connection-lost", cause);
    }
    this.disconnect(cause);
  };

  /** Closes the connection if an application statement is still running after 100 ms. Safe to call at any time. */
  interrupt(): void {
    const { scope } = this;

    setTimeout(() => {
      // A different scope means that a held branch has moved on to the next call, which must not be interrupted.
      if (!this.#inStatement || this.scope !== scope) return;
      this.disconnect(this.scope.signal.reason);

      // Kill the session too, because the server may otherwise keep running the statement and holding its locks.
      const kill = this.qualifier && this.dialect.kill?.(this.qualifier);
      if (kill) void this.#sendOnOtherConnection(kill).catch(() => {});
    }, 100).unref();
  }

  /** Sends a statement on another connection. */
  async #sendOnOtherConnection(statement: string): Promise<void> {
    const { pool } = this;
    const connection = await pool.acquire();
    const sent = pool.query(connection, statement);
    await race(sent, undefined, 1000).then(
      () => pool.release(connection, false),
      (error) => pool.release(connection, !isFromDatabase(error)),
    );
  }

  /** Runs application work that `interrupt` is allowed to abort. */
  async interruptible<T>(work: () => Promise<T>): Promise<T> {
    this.#inStatement = true;
    try {
      return await work();
    } finally {
      this.#inStatement = false;
    }
  }

  /**
   * Runs `step`, and closes the connection if the step times out. The time limit is `timeout` or STEP_TIMEOUT,
   * whichever is longer.
   */
  limit<T>(timeout: number, step: () => Promise<T>): Promise<T> {
    const hang = () => this.disconnect(new Error("the database did not respond"));
    const timer = setTimeout(hang, Math.max(timeout, STEP_TIMEOUT));
    return step().finally(() => clearTimeout(timer));
  }

  /**
   * Runs a query on the connection. If the connection closes, this rejects without waiting for the driver, which might
   * leave the query pending forever.
   */
  send<T>(query: (connection: EventEmitter) => Promise<T>): Promise<T> {
    return new Promise((resolve, reject) => {
      if (!this.connection) throw this.lost;
      this.#rejectQuery = reject;
      const { connection } = this;
      query(connection).then(resolve, (error) => {
        if (isLostSession(error) && connection === this.connection) this.#loseSession(error);
        reject(error);
      });
    });
  }

  /** Queues statements to be sent before the next query. This saves round trips if the dialect supports batching. */
  defer(...statements: string[]): void {
    this.#deferred.push(...statements);
  }

  dropDeferred(): void {
    this.#deferred = [];
  }

  /**
   * Like `defer`, but returns a function that removes the statements from the queue. That function returns false if it
   * is too late, because they have been sent or other statements were queued after them.
   */
  deferRevocably(...statements: string[]): () => boolean {
    const queue = this.#deferred;
    const length = queue.push(...statements);

    return () => {
      const areLast = this.#deferred === queue && queue.length === length;
      if (areLast) queue.length -= statements.length;
      return areLast;
    };
  }

  /**
   * Sends the queued statements followed by `statements`, stopping at the first error. Returns the last statement's
   * rows, joined with spaces.
   */
  sql(...statements: string[]): Promise<string> {
    return this.#sendBatch(statements);
  }

  async row(statement: string): Promise<string[]> {
    return (await this.#sendBatch([statement], { allColumns: true })).split("\t");
  }

  readonly query: Query = (sql, options) => {
    this.call.sentOwnSql = true;
    return this.send((connection) => this.pool.query(connection, sql, options));
  };

  /** `firstAttempt` replaces the usual way of sending the batch. A begin that must be repeated goes by itself. */
  async #sendBatch(
    statements: string[],
    options?: QueryOptions,
    firstAttempt?: (batch: string[]) => Promise<string>,
  ): Promise<string> {
    let batch = [...this.#deferred, ...statements];
    this.#deferred = [];

    let reserve: number | undefined; // the time that a wait for maintenance leaves for the work itself
    for (let attempt = firstAttempt; ; attempt = undefined) {
      const left = timeLeft(this.scope);
      try {
        const rows = await (attempt?.(batch) ?? this.#sendAll(batch, options));
        if (batch.length > 0) this.#confirmBegin();
        return rows;
      } catch (error) {
        reserve ??= left / 4;
        if (this.protocol.renewBegin && isMaintenance(error) && timeLeft(this.scope) > reserve) {
          await this.#pause();
          batch = this.protocol.renewBegin(batch);
          continue;
        }

        // A pool learns from such an error how its database wants a branch to begin: see tracked-settings.ts.
        const corrected = this.protocol.beginAgain?.(error, batch);
        if (!corrected) throw error;
        batch = corrected;
      }
    }
  }

  #confirmBegin(): void {
    if (this.begin !== "queued") return;
    this.begin = "confirmed";
    provenPools.add(this.pool);
  }

  /** Waits between two attempts to begin. Meanwhile, ordinary requests can use the connection. */
  async #pause(): Promise<void> {
    if (this.dialect.errorAborts) await this.#sendAll(["ROLLBACK"]);
    this.release();

    try {
      await sleep(MAINTENANCE_PAUSE, this.scope.signal);
      this.scope.signal.throwIfAborted();
      await this.reconnect();
    } catch (error) {
      this.lost ??= error as Error;
      throw error;
    }
    for (const notify of this.call.afterReconnect) notify();
  }

  async #sendAll(statements: string[], options?: QueryOptions): Promise<string> {
    const texts = this.dialect.batchesStatements && statements.length > 1 ? [statements.join("; ")] : statements;

    let rows: string[] = [];
    for (const text of texts) rows = await this.query(text, options);
    return rows.join(" ");
  }

  /**
   * Sends library SQL between application statements. Unlike `sql`, this marks the branch as lost on any error, because
   * the state of its transaction is then unknown.
   */
  step(...statements: string[]): Promise<string> {
    return this.#step(() => this.sql(...statements));
  }

  /**
   * Sends the queued statements as `step` does, and returns the function that yields the result of `query`. With
   * `mayCarry`, the query may have started in the same round trip. It has not run if this method throws.
   */
  async stepBefore<T>(query: () => Promise<T>, mayCarry: boolean): Promise<() => Promise<T>> {
    const { connection, pool } = this;

    // In a timed branch, the library must know how long the query itself has taken.
    const isWorthwhile = mayCarry && this.#deferred.length > 0 && provenPools.has(pool) && !this.protocol.lockTimeout;
    const ahead = isWorthwhile && connection && pool.ahead?.isPossible(connection) ? pool.ahead : undefined;
    if (!ahead) return this.step().then(() => query);

    let finish = query;
    const carry = (connection: EventEmitter, batch: string[]) =>
      new Promise<string>((resolve, reject) => {
        ahead.send(connection, batch, {
          succeeded: () => {
            this.#confirmBegin(); // at once, because the next message may report the loss of the session
            finish = () => result;
            resolve("");
          },
          // Nothing may be rolled back while the application's wrappers around the driver could still send the query.
          failed: (error) => void settled.then((queryError) => reject(error ?? queryError)),
        });
        const result = query();
        const settled = result.then(
          () => this.lost,
          (error: unknown) => error,
        );
      });
    await this.#step(() => this.#sendBatch([], undefined, (batch) => this.send((used) => carry(used, batch))));
    return finish;
  }

  async #step(send: () => Promise<string>): Promise<string> {
    if (this.lost) throw this.lost;
    try {
      return await send();
    } catch (cause) {
      // The begin may have been among the queued statements. MariaDB and MySQL report an unknown savepoint like a
      // missing procedure.
      this.lost ??= this.explain(cause, messageOf(cause).includes("SAVEPOINT") ? "statement" : "begin");
      throw this.lost;
    }
  }

  /** Translates an error from one of the library's own statements into an error for the application. */
  explain(cause: unknown, step: Step): Error {
    if (this.lost && this.lost === this.scope.failures.failure) return this.lost;

    this.causedFailure = classify(cause, step)?.kind !== "second-call"; // that error already names the database
    return explain(cause, step, this.scope, this.hasEarlierCalls);
  }

  /** The arguments of the routine that begins a branch. */
  beginArguments(): string {
    const { run, lockWait, independent } = this.scope;
    const participant = this.pool.participant ? `'${this.pool.participant}'` : "NULL";
    return `'${run}', ${millis(timeLeft(this.scope))}, ${millis(lockWait)}, ${independent}, ${participant}`;
  }

  setReceipt(receipt: string): void {
    const qualifier = qualifierOf(receipt, this.scope.run);
    if (!qualifier)
      throw new Error(namedText("internal-error", `the database returned the malformed receipt "${receipt}"`));
    this.receipt = receipt;
    this.qualifier = qualifier;
  }

  /**
   * Begins the branch if necessary. Fails the run if the branch's isolation level is weaker than `wanted`, because the
   * level cannot change once the transaction has begun. "default" asks for the session's default level, and undefined
   * accepts any level.
   */
  async ensureRunning(wanted?: IsolationLevel | "default", first?: FirstStatement): Promise<void> {
    if (this.lost) throw this.lost;
    const { scope } = this;
    let level = wanted === "default" ? undefined : wanted;

    if (this.state === "not-begun") {
      this.markBegun();
      this.independent = scope.independent;
      await this.protocol.begin(this.#chooseIsolation(level), first).catch((error: Error) => {
        scope.failures.unavailable ||= !scope.failures.failure && !scope.signal.aborted;
        this.lost ??= error; // with no transaction open, later statements would autocommit
        throw error;
      });
      this.begin = this.dialect.batchesStatements ? "queued" : "confirmed";
      return;
    }

    // This local transaction expects the session's default level, but an earlier one may have chosen a weaker level.
    if (wanted === "default" && this.knownIsolation.maybeLowered) {
      this.knownIsolation.maybeLowered = false;
      level = await this.#defaultIsolation();
    }

    // A later call's route may require a stricter level than the route that began the branch.
    if (scope.isolation && (!level || isStricter(scope.isolation, level))) level = scope.isolation;
    if (!level || !isStricter(level, await this.isolation())) return;

    const [fixedBy, owner] = this.hasEarlierCalls
      ? ["an earlier call", "the whole service"]
      : ["the request's first statement", "the route or the transaction function"];
    throw scope.failures.fail(
      "rollback-only",
      named(
        "isolation-too-late",
        `the isolation level was set too late: this work needs ${level}, but ${fixedBy} already set it to ` +
          `${this.knownIsolation.level}; give ${owner} the option isolation: "${level}"`,
      ),
    );
  }

  /** Replaces a transaction that has only read with a new one, which has no snapshot and chooses its own level. */
  async startAgain(wanted: IsolationLevel | undefined, first: FirstStatement): Promise<void> {
    const { level, ofSession, maybeLowered } = this.knownIsolation;
    this.knownIsolation = new KnownIsolation();
    this.knownIsolation.ofSession = ofSession;
    const chosen = this.#chooseIsolation(wanted);
    if (!chosen && !maybeLowered) this.knownIsolation.level = level; // that is the session's default

    try {
      await this.protocol.startAgain?.(chosen, first);
    } catch (error) {
      this.lost ??= error as Error; // with no transaction open, later statements would autocommit
      throw error;
    }
  }

  /**
   * Sets `runsReadCommitted` in MariaDB or MySQL. Autocommit statements expect a snapshot each, which one transaction
   * provides only at that level. A level that prevents lost updates is kept, because the application may rely on that.
   */
  async chooseLevel(
    first: FirstStatement | undefined,
    accesses: readonly string[],
    mayBeMariadb: boolean,
  ): Promise<void> {
    const suitsReadCommitted = first?.isAutocommit && accesses.length > 0 && !accesses.includes("join");
    if (!suitsReadCommitted || (await this.isolation()) !== "repeatable read") return;
    this.knownIsolation.runsReadCommitted = !(mayBeMariadb && (await this.preventsLostUpdates()));
  }

  /** Chooses the branch's isolation level: the stricter of the route's and the first local transaction's. */
  #chooseIsolation(wanted?: IsolationLevel): IsolationLevel | undefined {
    const route = this.scope.isolation;
    this.knownIsolation.level = !wanted || (route && isStricter(route, wanted)) ? route : wanted;
    this.knownIsolation.maybeLowered = wanted !== undefined && !route;
    return this.knownIsolation.level;
  }

  /** Returns the level of the running branch. */
  async isolation(): Promise<IsolationLevel> {
    this.knownIsolation.level ??= this.knownIsolation.ofSession ?? (await this.#defaultIsolation());
    return this.knownIsolation.level;
  }

  /** Reports whether the branch's isolation level guarantees that no update is lost. */
  async preventsLostUpdates(): Promise<boolean> {
    const level = await this.isolation();
    const { selectSnapshotIsolation } = this.dialect;
    if (level === "repeatable read" && selectSnapshotIsolation) {
      return this.knownIsolation.hasSnapshotIsolation ?? (await this.step(selectSnapshotIsolation)) === "ON";
    }
    return isStricter(level, "read committed");
  }

  async #defaultIsolation(): Promise<IsolationLevel> {
    return isolationIn(await this.step(this.dialect.selectDefaultIsolation)) ?? "read uncommitted";
  }

  /** Returns a value that changes whenever the session writes a row, if the dialect has write counters. */
  async writeCounters(readOnly = false): Promise<string> {
    const statements = readOnly ? await this.protocol.statementCounters?.() : undefined;
    if (statements !== undefined) return statements;

    const { selectWriteCounters } = this.dialect;
    return selectWriteCounters ? (this.call.countersAtBegin ?? this.step(selectWriteCounters)) : "";
  }

  /** Compares the write counters with an earlier result of `writeCounters`. Unreadable counters count as a write. */
  async hasWrittenSince(counters?: string, readOnly = false): Promise<boolean> {
    this.call.countersAtBegin = undefined;
    const current = await this.writeCounters(readOnly);
    const isUnreadable = current === "" && this.dialect.selectWriteCounters !== undefined;
    return isUnreadable || current !== counters;
  }
}
