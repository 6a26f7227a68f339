import { AsyncResource } from "node:async_hooks";
import { setMaxListeners } from "node:events";
import { setImmediate as nextLoopTurn } from "node:timers/promises";
import { Branch, type Source } from "../branch/branch.js";
import { MysqlProtocol } from "../branch/mysql.js";
import { PostgresProtocol } from "../branch/postgres.js";
import { TestProtocol } from "../branch/testmode.js";
import type { Hold } from "../hold/hold.js";
import type { RemoteHold } from "../hold/remotehold.js";
import { Ownership } from "../localtx/ownership.js";
import { type IsolationLevel, isStricter } from "../localtx/sqltext/control.js";
import type { LocalTransaction, Scope } from "../localtx/transaction.js";
import { Mutex } from "../support/mutex.js";
import { race, within } from "../support/time.js";
import {
  CONFLICTS,
  ConcordatError,
  type ConflictKind,
  type Details,
  FAILURES,
  type FailureKind,
  type HoldMode,
  messageOf,
  RISK_OF_INDEPENDENCE,
  SECOND_CALL_ADVICE,
} from "../wire/errors.js";
import { MAX_RECEIPTS, millis, participantOf } from "../wire/names.js";
import type { RunParameters } from "../wire/signing.js";
import { DONE, MAX_TICKETS, type Tickets } from "../wire/ticket.js";
import type { CallResponse } from "./call.js";
import { type Callback, type Ending, runCallbacks, trackCallbacks } from "./callback.js";
import { local, outside, type Payload } from "./context.js";

/** For how long a failed request lets statements finish before it interrupts them, in ms. */
const GRACE_PERIOD = 500;

export interface RequestOptions extends RunParameters {
  /** `test` is a caller in test mode. */
  role: "caller" | "service" | "test";
  holdMode: HoldMode;
  signingKey?: string;
  isolation?: IsolationLevel;
}

export interface ScopedCallback extends Callback {
  /** The local transactions and savepoints that were open when it was registered. */
  scopes: Scope[];
  /** The transactions that it is known to be inside. The others may belong to concurrent tasks. */
  inside: readonly LocalTransaction[];
}

/** A call that has written, or a payload. */
interface RemoteWrite {
  /** The local transactions and savepoints that were open. */
  scopes: Scope[];
  response?: CallResponse<unknown>;
}

/** The work of one handler, or of one run of the caller's function. It must be closed. */
export class Request {
  readonly id: string;
  readonly run: string;
  /** ID:RUN */
  readonly name: string;
  readonly role: RequestOptions["role"];
  readonly holdMode: HoldMode;
  readonly lockTimeout: number;
  readonly expires: number;
  readonly noRedirect: boolean;
  readonly signingKey?: string;
  isolation?: IsolationLevel;
  independent = false;

  readonly branches = new Map<Source, Branch>();
  /** The receipts of its calls. */
  readonly receipts = new Set<string>();
  readonly payloads: Payload[] = [];
  /** The participants in which it or its calls have made protected reads that have ended. */
  readonly protectedReads = new Set<string>();
  callbacks: ScopedCallback[] = [];
  readonly ownership = new Ownership();

  /** The hold of which it is a call. That owns its branches. */
  hold?: Hold;
  /** The holds that its calls have begun, and which it must end. */
  readonly remoteHolds: RemoteHold[] = [];
  /** The tickets that its calls have returned. */
  readonly changedTickets: Tickets = new Map();
  readonly callQueue = new Mutex();

  failure?: ConcordatError<FailureKind>;
  /** Its first conflict, or a lock timeout if it had one. */
  conflict?: ConflictKind;
  /** Where it has failed, if that was in a database. */
  failedParticipant?: string;
  /** A database or service could not take part. That is no failure of the run: only the report depends on it. */
  unavailable = false;
  /** The response has started. Statements that have begun may finish, but the pools give it no more connections. */
  responding = false;
  ended = false;
  usedPool = false;
  /** It has made a call or tried to prepare, so the run may have prepared branches. */
  exposed = false;
  /** One of its branches has reached the number of subtransactions that PostgreSQL caches. */
  hasManySubtransactions = false;
  /** The number of calls in progress. */
  calls = 0;
  /** Grows whenever a statement or a call ends. */
  progress = 0;

  readonly #timeout: number;
  readonly #deadline: number;
  readonly #timer: NodeJS.Timeout;
  readonly #controller = new AbortController();
  readonly #turn = new Mutex();
  /** The application's database operations that have begun and not ended. */
  readonly #operations = new Set<Promise<unknown>>();
  readonly #givenTickets?: Tickets;
  readonly #remoteWrites: RemoteWrite[] = [];
  #forbidden?: string;
  #wasUsedTooLate = false;
  #leftHold?: Promise<void>;

  constructor(options: RequestOptions) {
    this.id = options.id;
    this.run = options.run;
    this.name = `${options.id}:${options.run}`;
    this.role = options.role;
    this.holdMode = options.holdMode;
    this.#givenTickets = options.tickets;
    this.lockTimeout = options.lockTimeout;
    this.expires = options.expires;
    this.noRedirect = options.noRedirect ?? false;
    this.signingKey = options.signingKey;
    this.isolation = options.isolation;

    this.#timeout = options.timeout;
    this.#deadline = performance.now() + options.timeout;
    this.#timer = setTimeout(() => this.cancel(this.#timedOut()), options.timeout);
    setMaxListeners(0, this.signal);
  }

  /** Aborts at the timeout, and when the request is cancelled. */
  get signal(): AbortSignal {
    return this.#controller.signal;
  }

  get remaining(): number {
    return this.#deadline - performance.now();
  }

  /** How long it may wait for a connection that others use, in ms. */
  get poolTimeout(): number {
    return Math.max(millis(this.lockTimeout), 1000);
  }

  /** The tickets for its next call, if it is holding. */
  get tickets(): Tickets | undefined {
    return this.#givenTickets && new Map([...this.#givenTickets, ...this.changedTickets]);
  }

  /** Work of the application may have failed only because it is in a transaction. */
  get hasRefusedWork(): boolean {
    return Boolean(this.failure) || this.signal.aborted || this.#wasUsedTooLate;
  }

  /** Why one of its branches cannot go on. */
  get lostBranch(): Error | undefined {
    return [...this.branches.values()].find((branch) => branch.lost)?.lost;
  }

  /** The receipts of its prepared branches. */
  get ownReceipts(): string[] {
    return [...this.branches.values()].filter(({ state }) => state === "prepared").map(({ receipt }) => receipt);
  }

  /** The innermost scope of each open local transaction. The running code may be inside any of them. */
  get openScopes(): Scope[] {
    const scopes: Scope[] = [];
    for (const { sessions } of this.branches.values()) {
      for (const { scope } of sessions) if (scope) scopes.push(scope);
    }
    return scopes;
  }

  #timedOut(): ConcordatError {
    const advice =
      this.role === "service"
        ? "the caller's option timeout, and maxTimeout if this service sets it"
        : "the option timeout, to at most 60000, and the option deadline";
    const message = `the run took longer than ${millis(this.#timeout)} ms and was rolled back; raise ${advice}`;
    return new ConcordatError("timeout", message, { id: this.id });
  }

  /** Throws unless work that has begun may go on. */
  check(): void {
    if (this.failure) throw this.failure;
    if (this.ended) throw this.#tooLate();
  }

  /** Throws unless the request accepts new work. */
  checkOpen(): void {
    this.check();
    if (this.responding) throw this.#tooLate();
  }

  #tooLate(): ConcordatError {
    this.#wasUsedTooLate = true;
    const message = `the request of transaction ${this.id} has ended; await its work before the response starts or the function returns, or use local() for work that may commit alone. Work for after the commit belongs in a job queue: see docs/guides/job-queues.md`;
    return new ConcordatError("no-transaction", message, { id: this.id, cause: this.signal.reason });
  }

  /** Records a failure unless the request has one that takes precedence, and returns it. */
  fail(kind: FailureKind, message: string, details: Details = {}): ConcordatError {
    const text = details.cause ? `${message}: ${messageOf(details.cause)}` : message;
    const failure = new ConcordatError(kind, text, { ...details, id: this.id });
    if (!this.failure || FAILURES.indexOf(kind) > FAILURES.indexOf(this.failure.kind)) this.failure = failure;
    return failure;
  }

  failConflict(kind: ConflictKind, cause?: unknown): ConcordatError {
    if (!this.conflict || kind === "lock-timeout") this.conflict = kind;
    return this.fail("conflict", CONFLICTS[kind], { cause });
  }

  /** The detail may be the response of a service, with its own advice. */
  failSecondCall(participant: string, detail?: string): ConcordatError {
    const advice = detail?.includes(RISK_OF_INDEPENDENCE) ? "" : `; ${SECOND_CALL_ADVICE[this.holdMode]}`;
    const message = `second call to participant ${participant}: this transaction has used that database already, in a separate database transaction${advice}`;
    return this.fail("second-call", detail ? `${message} (${detail.trim()})` : message, { participant });
  }

  /** A read and a write in two database transactions can lose an update, although the isolation level forbids that. */
  checkProtectedReads(): void {
    if (this.protectedReads.size === 0) return;

    const written = [...this.receipts, ...this.ownReceipts].map(participantOf);
    const both = written.find((participant) => this.protectedReads.has(participant));
    if (!both) return;

    const advice = this.tickets
      ? "; a failed call may have ended the hold of a service behind it, so run the whole transaction again instead of continuing"
      : "";
    throw this.failSecondCall(both, `one has read and the other has written, which could lose an update${advice}`);
  }

  checkTickets(): void {
    if ((this.tickets?.size ?? 0) <= MAX_TICKETS) return;
    throw this.fail("rollback-only", `at most ${MAX_TICKETS} services can hold in one transaction; split it`);
  }

  /** Records a call that has written, or a payload. The rollback of one of these scopes could not undo it. */
  noteRemoteWrite(scopes: Scope[], response?: CallResponse<unknown>): void {
    this.#remoteWrites.push({ scopes, response });
  }

  failSessionLock(): ConcordatError {
    return this.fail(
      "rollback-only",
      "this session lock would be released before the global commit, and so protect nothing; use a row lock (SELECT … FOR UPDATE). " +
        "In PostgreSQL, you can also send the lock and the unlock as statements of their own",
    );
  }

  /** Turns a later success into `rollback-only`. If the application fails by itself, its own error is more useful. */
  forbidSuccess(reason: string): void {
    this.#forbidden ??= reason;
  }

  /** Sets the isolation level of a route, or of a nested transaction function. */
  setIsolation(level: IsolationLevel): void {
    if (!this.usedPool) {
      this.isolation = level;
    } else if (!this.isolation || isStricter(level, this.isolation)) {
      throw this.fail(
        "rollback-only",
        `the option isolation: "${level}" comes after the request's first statement; ` +
          "set it on the outermost transaction function, or on the route before any middleware that uses the database",
      );
    }
  }

  /** Calls work when all earlier work on the request's connections has ended. */
  inTurn<T>(work: () => Promise<T>): Promise<T> {
    return this.#turn.run(() => outside(work));
  }

  /** Makes the end of the request wait for a database operation. */
  track<T>(operation: Promise<T>): Promise<T> {
    this.#operations.add(operation);
    return operation.finally(() => this.#operations.delete(operation));
  }

  /** Returns the request's branch in a pool, and takes a connection if there is none. */
  async branch(source: Source): Promise<Branch> {
    this.checkOpen();
    this.usedPool = true;
    return this.branches.get(source) ?? this.track(this.inTurn(() => this.#connect(source)));
  }

  async #connect(source: Source): Promise<Branch> {
    this.check();
    let branch = this.branches.get(source);
    if (branch) return branch;

    branch = this.hold?.branches.get(source);
    if (branch) {
      branch.beginCall(this);
      this.branches.set(source, branch);
      return branch;
    }

    const protocol = source.dialect === "postgres" ? PostgresProtocol : MysqlProtocol;
    branch = new Branch(this, source, this.role === "test" ? TestProtocol : protocol);

    const runMayHoldLocks = this.role === "service" || this.exposed || this.branches.size > 0;
    await (this.hold ? this.hold.add(branch) : branch.connect(runMayHoldLocks));
    this.branches.set(source, branch);
    return branch;
  }

  /**
   * Waits for operations that the application has not awaited, such as the insert of an audit row. They belong to the
   * request like any other. An ORM needs several ticks to get from one statement to the next.
   */
  async drain(signal = this.signal): Promise<void> {
    do {
      if (this.#operations.size > 0) await race(Promise.allSettled(this.#operations), signal).catch(() => {});
      await nextLoopTurn();
    } while (this.#operations.size > 0 && !signal.aborted && !this.failure);
  }

  /** Like drain, before a rollback, which must not keep its locks for a slow statement. */
  async drainBriefly(): Promise<void> {
    if (!this.failure) await within(GRACE_PERIOD, this.signal, (signal) => this.drain(signal));
  }

  /** Ends the work of a request that has succeeded, and throws unless that may commit. Call `drain` first. */
  async endWork(): Promise<void> {
    if (this.remaining <= 0) this.cancel(this.#timedOut());
    this.checkAlive();

    // The receipts of such a call would come too late, and the run would commit without its work.
    if (this.calls > 0) {
      throw this.fail("rollback-only", "a call is still in progress; await all calls before you return");
    }

    this.ended = true;
    await this.#each((branch) => branch.endWork());
    this.checkAlive();
    this.#dropUndoneCallbacks();

    const obstacle = this.#forbidden ?? this.#obstacle();
    if (obstacle) throw this.fail("rollback-only", obstacle);
  }

  /** Makes the held branches ready for the next call, and reports whether this one only read. */
  async endCall(): Promise<boolean> {
    this.checkAlive();
    await this.#each((branch) => branch.endCall());
    return this.#onlyRead();
  }

  /** Reports whether the request has nothing to commit. Call `endWork` first. */
  async isReadOnly(): Promise<boolean> {
    await this.#each((branch) => branch.noteHiddenWrites());
    return this.#onlyRead();
  }

  #onlyRead(): boolean {
    this.checkAlive();

    const hasWritten = [...this.branches.values()].some((branch) => branch.seemsWritten);
    return !hasWritten && this.callbacks.length + this.#remoteWrites.length === 0;
  }

  /** Undoes all that a failed call of a hold would commit, so that it can be held like one that only read. */
  async rollBackCall(): Promise<void> {
    this.checkAlive();
    this.#stopWork();
    await this.#each((branch) => branch.rollBackCall());

    // The latest ticket of a service stands for all its earlier steps, so reads cannot be passed on without the writes.
    if (this.#remoteWrites.length > 0) {
      this.receipts.clear();
      this.changedTickets.clear();
      await this.dropRemoteHolds({ needsReads: true });
    }

    if (this.#leftHold) throw this.signal.reason; // it was cancelled meanwhile
    if (this.lostBranch) throw this.failure ?? this.failConflict("lost-hold", this.lostBranch);
  }

  /** Prepares the holds that it began, and then its own branches. Call `endWork` first. */
  async prepare(): Promise<void> {
    await this.#prepareRemoteHolds();
    this.checkAlive();
    clearTimeout(this.#timer);

    if (this.role === "service" && this.receipts.size + this.branches.size > MAX_RECEIPTS) {
      throw this.fail("rollback-only", `the request has more than ${MAX_RECEIPTS} branches; merge its calls`);
    }

    await this.#each((branch) => branch.prepare(branch === this.#watched), this.remaining);
    if (this.failure) throw this.failure;

    this.checkProtectedReads();
  }

  /**
   * The branch from which a service learns the outcome for its callbacks. It is prepared even if it only read, which a
   * read replica would refuse. So a writer is preferred.
   */
  get #watched(): Branch | undefined {
    if (this.role !== "service" || this.callbacks.length === 0) return undefined;

    const branches = [...this.branches.values()];
    return branches.find((branch) => branch.sawWriteStatement) ?? branches[0];
  }

  async #prepareRemoteHolds(): Promise<void> {
    // A hold stays in the list until it is prepared, so that it is dropped after a failure.
    for (const hold of [...this.remoteHolds]) {
      await hold.prepare(this);
      this.remoteHolds.shift();
    }

    // A ticket that is not done stands for work without a receipt, which the commit would leave out.
    const [open] = [...this.changedTickets].find(([, ticket]) => ticket !== DONE) ?? [];
    if (open) {
      throw this.fail(
        "rollback-only",
        `the service ${open} has not prepared its hold; check that gateways send OPTIONS requests to the same service as other requests`,
      );
    }
  }

  /** See RemoteHold.drop. */
  async dropRemoteHolds({ needsReads = false } = {}): Promise<void> {
    await Promise.all(this.remoteHolds.splice(0).map((hold) => hold.drop(this, needsReads)));
  }

  /** A cancellation rolls the branches back, after which they would look like ones that only read. */
  checkAlive(): void {
    if (this.failure) throw this.failure;
    this.signal.throwIfAborted();
  }

  #dropUndoneCallbacks(): void {
    this.callbacks = this.callbacks.filter((callback) => {
      const { scopes, inside } = callback;
      const undone = scopes.filter((scope) => scope.undone).map((scope) => scope.transaction);
      if (undone.length === 0) return true;

      // Dropping the callback of another task would lose, say, the mail for work that commits.
      const certainlyUndone = undone.some((transaction) => inside.includes(transaction) && !transaction.overlapped);
      if (!certainlyUndone) {
        this.forbidSuccess(
          "a local transaction was rolled back, and a callback of afterCommit() or afterRollback() may belong to it or to work that overlapped it; " +
            "add the callback after the local commit, when no local transaction is open",
        );
      }
      callback.undone = true;
      return callback.after === "rollback";
    });
  }

  /** Returns why the work of a request that has no failure must not commit. */
  #obstacle(): string | undefined {
    if (this.#remoteWrites.some(({ response }) => response?.bodyFailed?.())) {
      return (
        "the body of a response broke off, so its call seemed to fail, but the call's writes would commit; " +
        "let the request fail, and run the whole transaction again instead of that call"
      );
    }
    if (this.#remoteWrites.some(({ scopes }) => scopes.some((scope) => scope.undone))) {
      return (
        "a local transaction or savepoint was rolled back, but a call or payload from the time when it was open would commit; " +
        "let the request fail, or make the call when no such transaction is open"
      );
    }
    if (this.role !== "service") return undefined;

    if (this.callbacks.length > 0 && (this.hold ?? this).branches.size === 0) {
      return "afterCommit() and afterRollback() need a statement on a wrapped pool, because a service learns the outcome from its database";
    }
    return undefined;
  }

  /** Interrupts the work, and rolls back what is not prepared. */
  cancel(reason: unknown): void {
    this.#controller.abort(reason);
    // In test mode, even a "prepared" branch is an open transaction, which must not return to the pool.
    if (!(this.role === "test" && this.ended)) void this.close();
  }

  /** Rolls back what is neither prepared nor held, and returns the connections. `commit` still works, on other ones. */
  async close(): Promise<void> {
    this.#stopWork();
    const { hold } = this;

    if (hold) {
      // Only once, because the branches may then be serving the next call.
      this.#leftHold ??= this.inTurn(() => hold.leave(this));
      await this.#leftHold;
    } else {
      await Promise.all([this.#each((branch) => branch.close()), this.dropRemoteHolds()]);
    }
  }

  /** Rolls back all branches of a caller. If that fails for a prepared one, the agent does it. */
  async rollBack(): Promise<void> {
    this.#stopWork();
    const rollBack = (branch: Branch) => (branch.state === "prepared" ? branch.settle("ROLLBACK") : branch.close());
    await Promise.all([this.#each(rollBack).catch(() => {}), this.dropRemoteHolds()]);
  }

  /** Commits the prepared branches of a caller. */
  commit(): Promise<void> {
    return this.#each((branch) => branch.settle("COMMIT"));
  }

  #stopWork(): void {
    const wasWorking = !this.ended && this.calls + this.#operations.size > 0;
    this.ended = true;
    this.ownership.close();
    clearTimeout(this.#timer);
    if (!wasWorking) return;

    this.#controller.abort(new ConcordatError("no-transaction", "the request has ended", { id: this.id }));
    for (const branch of this.branches.values()) branch.interrupt();
  }

  /** Runs a step that no cancellation interrupts in all branches at once. It closes a connection that hangs. */
  #each(step: (branch: Branch) => Promise<void>, timeout = 0): Promise<void> {
    return this.inTurn(async () => {
      const steps = [...this.branches.values()].map((branch) => branch.limit(timeout, () => step(branch)));
      for (const result of await Promise.allSettled(steps)) if (result.status === "rejected") throw result.reason;
    });
  }

  /** The callback will run as local work, with the application's own context of this moment, such as its tenant. */
  addCallback(callback: () => unknown, after: Ending, scopes = this.openScopes): void {
    const run = AsyncResource.bind(() => local(callback));
    this.callbacks.push({ run, after, scopes, inside: this.ownership.known });
  }

  /** Removes the callbacks, so that each runs at most once, and runs those that fit the ending. */
  runCallbacks(ending: Ending): Promise<void> {
    return runCallbacks(this.callbacks.splice(0), ending, `transaction ${this.id}`);
  }

  /** Runs the callbacks of a service in the background, when its watched branch is settled. */
  watchForOutcome(): void {
    const watched = this.#watched;
    if (!watched) return;

    const [callbacks, owner] = [this.callbacks.splice(0), `transaction ${this.id}`];
    const watch = async () => {
      const ending = await watched.awaitOutcome();
      if (ending) await runCallbacks(callbacks, ending, owner);
      else process.emitWarning(`the outcome of ${owner} is unknown, so its callbacks are dropped`, "ConcordatWarning");
    };
    trackCallbacks(outside(watch));
  }
}
