import type { EventEmitter } from "node:events";
import { setTimeout as delay } from "node:timers/promises";
import type { HoldSlots } from "../hold/limits.js";
import { Scheduler } from "../localtx/overlap.js";
import type { Session } from "../localtx/session.js";
import { type IsolationLevel, isolationIn, isStricter } from "../localtx/sqltext/control.js";
import { type Statement, UNKNOWN_SETTING } from "../localtx/sqltext/sqltext.js";
import type { Dialect } from "../localtx/sqltext/token.js";
import type { LocalTransaction } from "../localtx/transaction.js";
import type { Ending } from "../request/callback.js";
import type { Request } from "../request/request.js";
import { race, within } from "../support/time.js";
import { messageOf, NOTIFY_ADVICE } from "../wire/errors.js";
import { isParticipant, MAX_TIMEOUT, millis, qualifierOf } from "../wire/names.js";
import { codes, conflictOf, isDisconnection } from "./sqlerror.js";

/** The version of the database's routines that this library needs. */
const SCHEMA_VERSION = 1;

/** A wrapped pool, as a branch needs it. */
export interface Source<Connection extends EventEmitter = EventEmitter> {
  dialect: Dialect;
  participant?: string;
  slots: HoldSlots;
  acquire(): Promise<Connection>;
  release(connection: Connection, discard: boolean): void;
  /** Reports whether a request waits because all connections are in use. */
  exhausted(): boolean;
  /** Returns the last column of each row. NULL is "". */
  query(connection: Connection, sql: string): Promise<string[]>;
}

/** The statements that differ between PostgreSQL, MariaDB and MySQL, and test mode. */
export interface Protocol {
  begin(isolation?: IsolationLevel): Promise<void>;
  /** Is called when a statement's turn has come. */
  beforeStatement?(statement: Statement, transaction: LocalTransaction): Promise<void>;
  /** Directly precedes a statement, so that the application's session locks last until the global commit. */
  keepLocks?(statement: Statement): Promise<void>;
  /** Prepares the branch and returns true. If it only read and is not watched, it ends it and returns false. */
  prepare(watched: boolean): Promise<boolean>;
  rollBack(): Promise<void>;
  /** Makes the session fit for the pool's next user, after the prepare or the rollback. If it throws, that is closed. */
  cleanUp?(): Promise<void>;
  /** Commits or rolls back after the prepare. */
  settle(verb: "COMMIT" | "ROLLBACK"): Promise<void>;
  /** Returns "prepared", "committed" or "absent". */
  outcome?(): Promise<string>;
  /** Ends one call of a held branch, so that the next does not inherit its settings. */
  endCall?(): Promise<void>;
  /** Reports whether that call has written, although all its statements looked like reads. */
  callHasWritten?(): Promise<boolean>;
  /** Returns the participants, separated by "+", if a level protects reads. The level is a literal or NULL. */
  protectedReads?(level: string): Promise<string>;
  /** Returns the name of the database in the cluster. It needs a session outside a transaction. */
  participant?(): Promise<string>;
  /** Only in PostgreSQL. */
  savepoints?: PostgresSavepoints;
}

/** What it takes to make a savepoint of PostgreSQL behave like a transaction. */
export interface PostgresSavepoints {
  /** Reports whether anything has written or locked a row in the current local transaction. */
  hasWritten(): Promise<boolean>;
  /** Precedes a statement that changes these settings, and remembers their values. */
  saveSettings(local: string[], session: string[]): Promise<void>;
  /** Follows a statement that has changed these settings for the session, so that their new values stay. */
  keepSettings(session: string[]): void;
  /** Ends the settings of a transaction that commits, also a function's, at the latest before the next statement. */
  restoreSettings(): void;
  /** Sets aside the settings of an open transaction, and returns them for resumeSettings. "" is none. */
  suspendSettings(): Promise<string>;
  /** Like suspendSettings, inside a savepoint that will be rolled back. It needs no round trip. */
  hideSettings(): void;
  resumeSettings(state: string): void;
  /** Precedes a read in a savepoint that will be rolled back, which would release an advisory lock of a function. */
  rememberLocks?(): void;
  /** Follows that read, and makes the next round trip fail if it has taken such a lock. */
  refuseNewLocks?(): void;
  /** Absent in test mode. */
  readonly shared?: SharedSavepoints;
}

/** What it takes to let plain reads share a savepoint. */
export interface SharedSavepoints {
  /** Reports whether anything has written or locked a row in the branch, also in a savepoint that was rolled back. */
  branchHasWritten(): Promise<boolean>;
  /** Returns the statement that compares the settings at the end of a savepoint of one read, or of several. */
  endOfReads(isShared: boolean): string;
}

/** How long one of the library's own steps may take before its connection counts as dead, in ms. */
const STEP_TIMEOUT = 5000;

/** The subtransactions that PostgreSQL caches for each transaction. Each savepoint that writes is one. */
export const CACHED_SUBTRANSACTIONS = 64;

/** Only MariaDB has this variable. In MySQL, SHOW VARIABLES would change the write counters. */
const SHOW_SNAPSHOT_ISOLATION = "/*M! SHOW VARIABLES LIKE 'innodb_snapshot_isolation' */ /*!80000 SELECT 'OFF' */";

/** The one database transaction of a request or a hold in one pool. Methods that send SQL need the request's turn. */
export class Branch {
  readonly protocol: Protocol;
  scheduler: Scheduler;
  /** The connections that the application holds. All of them share the one below. */
  sessions = new Set<Session>();
  connection?: EventEmitter;
  state: "new" | "running" | "prepared" | "ended" = "new";
  receipt = "";
  qualifier = "";
  /** It has begun in the database, and a statement of the application has followed. */
  sentStatement = false;
  /** An INSERT, UPDATE or DELETE has succeeded. */
  modifiedRows = false;
  /** A statement of any of its requests has looked like a write. */
  sawWriteStatement = false;
  /** What its statements have written. It is unknown after one that has failed, or that may have called a function. */
  writes: "none" | "unknown" | "some" = "none";
  /** The local transactions and single statements of all its requests that have looked like a write, in PostgreSQL. */
  subtransactions = 0;
  /** The session's read-only default may have changed since the branch began. */
  readOnlyMayDiffer = false;
  /** Why the branch cannot go on. */
  lost?: Error;
  /** It stays open between calls. */
  readonly held: boolean;
  /** The number of calls in a held branch, and otherwise 0. Each has a savepoint, which stays open. */
  depth: number;
  /** A statement of the current request has failed, has written, or has looked like a write. */
  seemsWritten = false;
  /** Is called once, when the connection has left the branch. */
  onRelease?: () => void;

  #isolation?: IsolationLevel;
  /** An earlier local transaction or call has chosen the level, which may be weaker than the session's default. */
  #isolationIsLocal = false;
  /** The session may have state that the application did not mean to leave in the pool. */
  #dirtySession = false;
  /** The application has set a lock timeout of its own, and so expects that error. */
  #ownLockTimeout = false;
  /** A statement has changed the session in a way that the end of its call cannot undo. */
  #irreversibleChange = false;
  /** An earlier call has used it, whose work cannot be repeated without a retry of the run. */
  #continued = false;
  /** The depth of the first call whose rows the caller believes to be locked, although nothing protects them. */
  #lostLocksAt?: number;
  /** A statement other than INSERT, UPDATE, DELETE or REPLACE was sent. */
  #mayHaveRead = false;
  /** The request that began it has declared it independent. */
  #independent = false;
  #causedFailure = false;
  #deferred: string[] = [];
  #rejectQuery?: (error: unknown) => void;
  #inStatement = false;

  constructor(
    public request: Request,
    readonly source: Source,
    protocol: new (branch: Branch) => Protocol,
  ) {
    this.held = request.hold !== undefined;
    this.depth = this.held ? 1 : 0;
    this.protocol = new protocol(this);
    this.scheduler = new Scheduler(this, request);
  }

  /** Gives a held branch to its next request. The connections of earlier handlers stay with their ended requests. */
  passTo(request: Request): void {
    this.request = request;
    this.scheduler = new Scheduler(this, request);
    this.sessions = new Set();
    this.seemsWritten = false;
    this.#ownLockTimeout = false;
    this.#isolationIsLocal = this.#isolation !== undefined && !request.isolation;
    this.#continued = true;
  }

  /** Continues a held branch in a later call, behind a savepoint that can undo the call. */
  beginCall(request: Request): void {
    if (this.#irreversibleChange) {
      throw request.fail(
        "rollback-only",
        "an earlier call has changed the database session in a way that cannot be undone, so this call would inherit its tenant or role; " +
          (this.source.dialect === "postgres"
            ? "give set_config a literal or a parameter as its name and scope"
            : "pass such values as parameters instead of with SET or USE, or set them once when the pool opens a connection"),
      );
    }

    this.passTo(request);
    this.depth++;
    this.setCallSavepoint();
  }

  get #callSavepoint(): string {
    return `SAVEPOINT concordat_call_${this.depth}`;
  }

  /** Marks where the current call begins in a held branch. */
  setCallSavepoint(): void {
    this.defer(this.#callSavepoint);
  }

  /** Ends a successful call of a held branch. Afterwards `seemsWritten` also covers hidden writes. */
  async endCall(): Promise<void> {
    await this.ensureRunning(); // the next call's savepoint needs a transaction
    await this.protocol.endCall?.();

    // `execute` has refused the visible writes, but a stored function may have written too.
    if (this.#lostLocksAt !== undefined && (await this.protocol.callHasWritten?.())) throw this.#failLostLocks();
    await this.noteHiddenWrites();

    // The stricter levels prevent a lost update without the lock.
    const lostLocks = this.scheduler.releasedLocks && !isStricter(await this.isolation(), "read committed");
    if (lostLocks) this.#lostLocksAt ??= this.depth;
  }

  /** Makes `seemsWritten` cover the writes of stored functions, which only the database knows of. */
  async noteHiddenWrites(): Promise<void> {
    if (this.state === "running") this.seemsWritten ||= (await this.protocol.callHasWritten?.()) ?? true;
  }

  #failLostLocks(): Error {
    return this.request.fail(
      "rollback-only",
      "this write could lose an update: an earlier call has read with a lock, such as FOR UPDATE, and then released it by a rollback; " +
        'commit in that handler, or give the whole service the option isolation: "repeatable read"',
    );
  }

  /** Undoes the writes and settings of the latest call, and keeps the snapshot. If that fails, the branch is lost. */
  async rollBackCall(): Promise<void> {
    if (this.#lostLocksAt === this.depth) this.#lostLocksAt = undefined;

    try {
      if (this.state === "new") await this.ensureRunning();
      await this.step(`ROLLBACK TO ${this.#callSavepoint}`);
      await this.protocol.endCall?.();
    } catch (cause) {
      this.#sever(cause);
    }
  }

  /** Rolls back the latest call, and removes its savepoint unless it is the first. */
  async forgetCall(): Promise<void> {
    await this.rollBackCall();
    if (this.depth === 1) return;

    this.defer(`RELEASE ${this.#callSavepoint}`);
    this.depth--;
  }

  /**
   * Takes a connection. Pools can deadlock as locks do, so a run that may hold something waits for a busy pool only as
   * long as for a lock. Opening a new connection is no such wait.
   */
  async connect(mayDeadlock: boolean): Promise<void> {
    const { request, source } = this;
    const limit = request.poolTimeout;
    const conflict = new AbortController();
    const timer = setInterval(() => mayDeadlock && source.exhausted() && conflict.abort(), limit);

    try {
      await this.#acquire(MAX_TIMEOUT, AbortSignal.any([request.signal, conflict.signal]));
    } catch (error) {
      if (!conflict.signal.aborted) {
        request.unavailable ||= !request.signal.aborted;
        throw error;
      }
      throw request.failConflict("lock-timeout", new Error(`the pool had no free connection for ${limit} ms`));
    } finally {
      clearInterval(timer);
    }
  }

  async #acquire(timeout: number, signal?: AbortSignal): Promise<void> {
    const acquired = this.source.acquire();
    try {
      this.connection = await within(timeout, signal, (signal) => race(acquired, signal));
      this.connection.on("error", this.#sever);
    } catch (error) {
      // A pool cannot cancel a wait, so the connection may still come.
      acquired.then((connection) => this.source.release(connection, false)).catch(() => {});
      throw error;
    }
  }

  #release(broken = false): void {
    const { connection } = this;
    const discard = broken || this.#dirtySession;
    this.connection = undefined;
    this.#dirtySession = false;
    this.#deferred = [];

    if (!discard) connection?.off("error", this.#sever);
    if (connection) this.source.release(connection, discard);

    this.onRelease?.();
    this.onRelease = undefined;
  }

  /** Closes the connection, which rolls back a running branch. */
  readonly #sever = (cause: unknown): void => {
    this.lost ??= new Error(`the connection of the branch was lost: ${messageOf(cause)}`, { cause });
    this.#rejectQuery?.(cause);
    this.#release(true);
  };

  /** Closes the connection if work of the application does not end soon. It needs no turn. */
  interrupt(): void {
    const { request } = this;

    setTimeout(() => {
      if (!this.#inStatement || this.request !== request) return;
      this.#sever(this.request.signal.reason);

      // MariaDB and MySQL would go on with the statement, and keep its locks.
      if (this.source.dialect === "mysql" && this.qualifier) void this.#kill().catch(() => {});
    }, 100).unref();
  }

  async #kill(): Promise<void> {
    const { source } = this;
    const connection = await source.acquire();
    const killed = source.query(connection, `KILL IS_USED_LOCK('${this.qualifier}')`);
    await within(1000, undefined, (signal) => race(killed, signal)).then(
      () => source.release(connection, false),
      (error) => source.release(connection, !codes(error).state),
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
    const hang = () => this.#sever(new Error("the database did not answer"));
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

  /** Sends statements before the next one. In PostgreSQL that saves round trips. */
  defer(...statements: string[]): void {
    this.#deferred.push(...statements);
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
    const texts = this.source.dialect === "postgres" && all.length > 1 ? [all.join("; ")] : all;

    let rows: string[] = [];
    for (const text of texts) rows = await this.send((connection) => this.source.query(connection, text));
    return rows.join(" ");
  }

  /** Like sql, between the application's statements. After an error the branch's state is unknown, so it is lost. */
  async step(...statements: string[]): Promise<string> {
    if (this.lost) throw this.lost;
    try {
      return await this.sql(...statements);
    } catch (cause) {
      this.lost ??= this.#explain(cause, "use");
      throw this.lost;
    }
  }

  /** Turns the error of one of the library's own statements into one for the application, and records a failure. */
  #explain(cause: unknown, step: "use" | "prepare"): Error {
    const { request } = this;
    const { state = "", errno } = codes(cause);

    const noSlotToPrepare = state === "53200" && step === "prepare";
    const lostHold = this.#continued && isDisconnection(cause) && !request.signal.aborted;
    const conflict = lostHold ? "lost-hold" : noSlotToPrepare ? "other" : conflictOf(cause);
    this.#causedFailure = state !== "YC001"; // a second call names its participant itself
    if (conflict) return request.failConflict(conflict, cause);

    request.unavailable ||= state === "YC002";
    if (state === "YC001") return request.failSecondCall(/participant ([a-z0-9-]+):/.exec(messageOf(cause))?.[1] ?? "");
    if (state === "YC005") return request.fail("rollback-only", "a setting cannot be restored", { cause });
    if (state === "YC004") return request.fail("rollback-only", messageOf(cause), { cause });
    if (step === "prepare" && state === "0A000" && messageOf(cause).includes("NOTIFY")) {
      const message = `a trigger or function has sent NOTIFY, which PostgreSQL cannot prepare; ${NOTIFY_ADVICE}`;
      return request.fail("rollback-only", message, { cause });
    }
    if (step === "prepare" && state === "0A000") {
      const message =
        "PostgreSQL cannot prepare a temporary table, a cursor WITH HOLD or a session lock that is still held; " +
        "release session locks before the request ends, and move the others out of the transaction";
      return request.fail("rollback-only", `${message}: ${messageOf(cause)}`, { cause });
    }
    if (step === "prepare" && ["YC003", "25P02", ""].includes(state)) {
      return request.fail("rollback-only", "the branch was lost before it was prepared", { cause });
    }

    const isMissing = state === "3F000" || state === "42883" || errno === 1305 || errno === 1370;
    const advice =
      isMissing && step === "use" && !messageOf(cause).includes("SAVEPOINT")
        ? "the database is not set up for this user; run 'concordat database setup' with --app-user"
        : `cannot ${step} the branch`;
    return new Error(`${advice}: ${messageOf(cause)}`, { cause });
  }

  /** The arguments of the routine that begins a branch. */
  get beginArguments(): string {
    const { name, remaining, lockTimeout, independent } = this.request;
    const participant = this.source.participant ? `'${this.source.participant}'` : "NULL";
    return `'${name}', ${millis(remaining)}, ${millis(lockTimeout)}, ${independent}, ${participant}, ${SCHEMA_VERSION}`;
  }

  setReceipt(receipt: string): void {
    const qualifier = qualifierOf(receipt, this.request.name);
    if (!qualifier) throw new Error(`the database returned the malformed receipt "${receipt}"`);
    this.receipt = receipt;
    this.qualifier = qualifier;
  }

  /** Begins the branch if necessary. It fails the run if the branch has a weaker isolation level than wanted. */
  async ensureRunning(wanted?: IsolationLevel | "default"): Promise<void> {
    if (this.lost) throw this.lost;
    const { request } = this;
    let level = wanted === "default" ? undefined : wanted;

    if (this.state === "new") {
      this.state = "running";
      this.#independent = request.independent;
      return this.protocol.begin(this.#chooseIsolation(level)).catch((error: Error) => {
        request.unavailable ||= !request.failure && !request.signal.aborted;
        this.lost ??= error; // outside a transaction, later statements would commit by themselves
        throw error;
      });
    }

    if (wanted === "default" && this.#isolationIsLocal) {
      this.#isolationIsLocal = false;
      level = await this.#defaultIsolation();
    }

    // The route of a later call may ask for more than the one that has begun the branch.
    if (request.isolation && (!level || isStricter(request.isolation, level))) level = request.isolation;
    if (!level || !isStricter(level, await this.isolation())) return;

    const [fixedBy, owner] = this.#continued
      ? ["an earlier call", "the whole service"]
      : ["the request's first statement", "the route or the transaction function"];
    throw request.fail(
      "rollback-only",
      `this work needs the isolation level ${level}, but ${fixedBy} has fixed it at ${this.#isolation}; ` +
        `give ${owner} the option isolation: "${level}"`,
    );
  }

  /** Returns the level with which the branch starts: the stricter of the route's and its first local transaction's. */
  #chooseIsolation(wanted?: IsolationLevel): IsolationLevel | undefined {
    const route = this.request.isolation;
    this.#isolation = !wanted || (route && isStricter(route, wanted)) ? route : wanted;
    this.#isolationIsLocal = wanted !== undefined && !route;
    return this.#isolation;
  }

  /** Returns the level of the running branch. */
  async isolation(): Promise<IsolationLevel> {
    this.#isolation ??= await this.#defaultIsolation();
    return this.#isolation;
  }

  /** Reports whether that level promises to prevent lost updates. */
  async preventsLostUpdates(): Promise<boolean> {
    const level = await this.isolation();
    if (level === "repeatable read" && this.source.dialect === "mysql") {
      return (await this.step(SHOW_SNAPSHOT_ISOLATION)) === "ON";
    }
    return isStricter(level, "read committed");
  }

  async #defaultIsolation(): Promise<IsolationLevel> {
    // SHOW VARIABLES may fill a temporary table, which would change the write counters.
    const shown = await this.step(
      this.source.dialect === "postgres"
        ? "SHOW default_transaction_isolation"
        : "SELECT /*M! @@tx_isolation */ /*!80000 @@transaction_isolation */",
    );
    return isolationIn(shown) ?? "read uncommitted";
  }

  /** Returns a value that changes whenever a session of MariaDB or MySQL writes a row. */
  writeCounters(): Promise<string> {
    return this.step(
      "SHOW SESSION STATUS WHERE Variable_name IN ('Handler_write', 'Handler_update', 'Handler_delete')",
    );
  }

  /** Sends a statement of the application. It records a conflict here, where no ORM can hide it. */
  async execute<T>(statement: Statement, query: () => Promise<T>): Promise<T> {
    const { traits, localSettings, sessionSettings } = statement;
    if (this.#lostLocksAt !== undefined && traits.has("write") && !statement.isLockingRead) throw this.#failLostLocks();
    await this.protocol.keepLocks?.(statement);
    await this.step();
    this.sentStatement = true;

    const hasUnknownSetting = [...localSettings, ...sessionSettings].includes(UNKNOWN_SETTING);
    this.#irreversibleChange ||= this.source.dialect === "postgres" ? hasUnknownSetting : traits.has("session");
    const namesReadOnly = hasUnknownSetting || sessionSettings.includes("default_transaction_read_only");
    this.readOnlyMayDiffer ||= traits.has("session") && (this.source.dialect === "mysql" || namesReadOnly);
    this.#mayHaveRead ||= !statement.onlyModifiesRows;
    this.sawWriteStatement ||= traits.has("write");
    if (traits.has("write")) this.writes = "some";
    else if (this.writes === "none" && !statement.isPlainRead) this.writes = "unknown";
    this.seemsWritten ||= traits.has("write");
    this.#dirtySession ||= traits.has("session");
    this.#ownLockTimeout ||= traits.has("own-wait") && (traits.has("session") || localSettings.length > 0);

    try {
      const result = await this.send(query);
      this.modifiedRows ||= statement.modifiesRows;
      return result;
    } catch (cause) {
      this.seemsWritten = true;
      if (this.writes === "none") this.writes = "unknown";

      const conflict = conflictOf(cause);
      const expected = conflict === "lock-timeout" && (traits.has("own-wait") || this.#ownLockTimeout);
      if (conflict && !expected) {
        this.#causedFailure = true;
        this.request.failConflict(conflict, cause);
      }

      const { state, errno } = codes(cause);
      if (state === "YC003" || errno === 1399) {
        const message = "a statement would have committed the branch; run it outside the transaction, or in local()";
        this.lost = this.request.fail("rollback-only", message, { cause });
      }
      throw cause;
    }
  }

  /** Ends the local transactions that are still open, and records a failure if the branch must not commit. */
  async endWork(): Promise<void> {
    for (const session of this.sessions) await session.abandonTransaction().catch(() => {}); // sets `lost`

    if (!this.lost || this.request.failure) return;
    if (this.#continued) this.request.failConflict("lost-hold", this.lost);
    else this.request.fail("rollback-only", "a branch cannot commit", { cause: this.lost });
  }

  /** Prepares the branch, or ends it if it only read. A watched branch is prepared in any case. */
  async prepare(watched: boolean): Promise<void> {
    if (watched) await this.ensureRunning();
    if (this.state !== "running") return this.close();

    try {
      this.state = (await this.protocol.prepare(watched)) ? "prepared" : "ended";
    } catch (error) {
      throw this.#explain(error, "prepare");
    }

    // The application has left a released connection as it intended, but can no longer reset one that it still has.
    // In a hold, the reset may have been part of a call that was undone.
    if (!this.held) this.#dirtySession = [...this.sessions].some((session) => session.changedState);
    await this.#cleanUp();

    // No call follows the prepare of a hold.
    if (this.state === "ended" && !this.held) await this.#noteProtectedReads();

    // A prepared branch keeps its connection for the caller's commit: all others may be waiting for its locks.
    if (this.state === "ended") this.#release();
  }

  async #cleanUp(): Promise<void> {
    try {
      await this.protocol.cleanUp?.();
    } catch (cause) {
      if (codes(cause).state === "YC004") this.request.failSessionLock();
      this.#sever(cause);
    }
  }

  /** Tells the run that reads have ended whose isolation level promises no lost updates, so that it refuses a write. */
  async #noteProtectedReads(): Promise<void> {
    const { request } = this;
    const level = this.#isolation;
    const mayBeProtected = !level || isStricter(level, "read committed");
    const writeMayFollow = request.role === "service" && !request.failure;
    if (!mayBeProtected || !writeMayFollow || this.#independent) return;

    try {
      // The reads of a lost connection count too. The step's own time limit may be what has closed it.
      if (!this.connection) await this.#acquire(1000);
      const list =
        (await this.limit(0, async () => this.protocol.protectedReads?.(level ? `'${level}'` : "NULL"))) ?? "";
      for (const participant of list.split("+").filter(isParticipant)) request.protectedReads.add(participant);
    } catch (cause) {
      if (this.lost) request.failConflict("other", this.lost);
      else request.fail("rollback-only", "cannot learn the isolation level of the request's reads", { cause });
      this.#sever(cause);
    }
  }

  async #noteFailedParticipant(): Promise<void> {
    const name = this.source.participant ?? (await this.protocol.participant?.().catch(() => ""));
    if (name && isParticipant(name)) this.request.failedParticipant ??= name;
  }

  /** Rolls back unless the branch is prepared, and returns the connection. */
  async close(): Promise<void> {
    if (this.state === "running") {
      this.state = "ended";
      this.#deferred = [];
      await this.protocol.rollBack().then(() => this.#cleanUp(), this.#sever);

      // A 404 is the result of a read too. But a failed write without a query may be repeated.
      if (this.#mayHaveRead) await this.#noteProtectedReads();
      if (this.#causedFailure) await this.#noteFailedParticipant();
    }
    this.#release();
  }

  /** Commits or rolls back a prepared branch. After an error, the agent does it. */
  async settle(verb: "COMMIT" | "ROLLBACK"): Promise<void> {
    if (this.state !== "prepared") return;
    if (!this.connection) await this.#acquire(1000);

    try {
      await this.protocol.settle(verb);
    } catch (error) {
      const { state, errno } = codes(error);
      const settledByAgent = state === "42704" || errno === 1397;
      if (!settledByAgent || (await this.protocol.outcome?.()) !== "committed") throw error;
    } finally {
      this.#release();
    }
  }

  /** Waits until the prepared branch of a service is settled, and returns how, if that is certain. It needs no turn. */
  async awaitOutcome(): Promise<Ending | undefined> {
    // The database keeps the outcome for a minute after the run's timeout.
    const markerIsKept = () => this.request.remaining > -60_000;

    for (let pause = 10; markerIsKept(); pause = Math.min(pause * 1.5, 1000)) {
      await delay(pause);
      const outcome = await this.#acquire(STEP_TIMEOUT)
        .then(() => this.limit(0, async () => this.protocol.outcome?.()))
        .catch(() => "unknown");
      this.#release();

      if (outcome === "committed") return "commit";
      // A late answer may also be about a commit whose marker is gone.
      if (outcome === "absent" && markerIsKept()) return "rollback";
    }
    return undefined;
  }
}
