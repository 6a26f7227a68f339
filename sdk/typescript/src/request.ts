import { AsyncResource } from "node:async_hooks";
import { setMaxListeners } from "node:events";
import { setImmediate as nextLoopTurn } from "node:timers/promises";
import { local, outside, type Payload } from "./context.js";
import { Branch, type Source } from "./database/branch.js";
import type { LocalTransaction, Scope } from "./database/local-transaction.js";
import { MysqlProtocol } from "./database/mysql.js";
import { Ownership } from "./database/ownership.js";
import { PostgresProtocol } from "./database/postgres.js";
import { TestProtocol } from "./database/test-mode.js";
import { ConcordatError, type Details, FAILURES, type FailureKind, messageOf } from "./errors.js";
import { globals } from "./globals.js";
import type { RunParameters } from "./headers.js";
import { Mutex } from "./mutex.js";
import { MAX_RECEIPTS, millis } from "./names.js";
import { type IsolationLevel, isStricter } from "./sql/control.js";
import { race, within } from "./time.js";

/** For how long a failed request lets statements finish before it interrupts them, in ms. */
const GRACE_PERIOD = 500;

export interface RequestOptions extends RunParameters {
  /** `test` is a caller in test mode. */
  role: "caller" | "service" | "test";
  signingKey?: string;
  isolation?: IsolationLevel;
}

interface Callback {
  run(): unknown;
  /** The local transactions and savepoints that were open when it was registered. */
  scopes: Scope[];
  /** The transactions that it is known to be inside. The others may belong to concurrent tasks. */
  inside: readonly LocalTransaction[];
}

/** The work of one handler, or of one run of the caller's function. It must be closed. */
export class Request {
  readonly id: string;
  readonly run: string;
  /** ID:RUN */
  readonly name: string;
  readonly role: RequestOptions["role"];
  readonly lockTimeout: number;
  readonly expires: number;
  readonly signingKey?: string;
  isolation?: IsolationLevel;
  independent = false;

  /** The receipts of its calls. */
  readonly receipts = new Set<string>();
  readonly payloads: Payload[] = [];
  /** The local transactions and savepoints that were open during a call with receipts, or when a payload was added. */
  readonly scopesWithRemoteWork = new Set<Scope>();
  callbacks: Callback[] = [];
  readonly ownership = new Ownership();

  failure?: ConcordatError<FailureKind>;
  /** One of its conflicts was a lock timeout. */
  lockTimedOut = false;
  /** The response has started. Statements that have begun may finish, but nobody gets another connection. */
  responding = false;
  ended = false;
  usedPool = false;
  /** It has made a call or tried to prepare, so the run may have prepared branches. */
  exposed = false;
  /** The number of calls in progress. */
  calls = 0;
  /** Grows whenever a statement or a call ends. */
  progress = 0;

  readonly #timeout: number;
  readonly #deadline: number;
  readonly #timer: NodeJS.Timeout;
  readonly #controller = new AbortController();
  readonly #branches = new Map<Source, Branch>();
  readonly #turn = new Mutex();
  /** The application's database operations that have begun and not ended. */
  readonly #operations = new Set<Promise<unknown>>();
  #forbidden?: string;

  constructor(options: RequestOptions) {
    this.id = options.id;
    this.run = options.run;
    this.name = `${options.id}:${options.run}`;
    this.role = options.role;
    this.lockTimeout = options.lockTimeout;
    this.expires = options.expires;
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

  /** The receipts of its prepared branches. */
  get ownReceipts(): string[] {
    return [...this.#branches.values()].filter(({ state }) => state === "prepared").map(({ receipt }) => receipt);
  }

  /** The innermost scope of each open local transaction. The running code may be inside any of them. */
  get openScopes(): Scope[] {
    const scopes: Scope[] = [];
    for (const { sessions } of this.#branches.values()) {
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
    const message = `the request of transaction ${this.id} has ended; await its work before the response starts or the function returns, or use afterCommit() or local()`;
    return new ConcordatError("no-transaction", message, { id: this.id, cause: this.signal.reason });
  }

  /** Records a failure unless the request has one that takes precedence, and returns it. */
  fail(kind: FailureKind, message: string, details: Details = {}): ConcordatError {
    const text = details.cause ? `${message}: ${messageOf(details.cause)}` : message;
    const failure = new ConcordatError(kind, text, { ...details, id: this.id });
    if (!this.failure || FAILURES.indexOf(kind) > FAILURES.indexOf(this.failure.kind)) this.failure = failure;
    return failure;
  }

  failConflict(lockTimedOut: boolean, cause?: unknown): ConcordatError {
    this.lockTimedOut ||= lockTimedOut;
    const what = lockTimedOut ? "a lock timeout" : "a deadlock or a serialization failure";
    return this.fail("conflict", `a conflict with another transaction ended in ${what}`, { cause });
  }

  failSecondCall(participant: string, call?: string): ConcordatError {
    const message = `the run has a branch in participant ${participant} already, whose work this one could not see; merge the calls and use one pool for that database, or call independent() in the handler`;
    return this.fail("second-call", call ? `${message} (${call})` : message, { participant });
  }

  failSessionLock(): ConcordatError {
    return this.fail(
      "rollback-only",
      "a session lock would be released before the global commit, and so protect nothing; " +
        "use a row lock (SELECT … FOR UPDATE) or a transaction lock (pg_advisory_xact_lock)",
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
    return this.#branches.get(source) ?? this.track(this.inTurn(() => this.#connect(source)));
  }

  async #connect(source: Source): Promise<Branch> {
    this.check();
    let branch = this.#branches.get(source);
    if (branch) return branch;

    const protocol = source.dialect === "postgres" ? PostgresProtocol : MysqlProtocol;
    branch = new Branch(this, source, this.role === "test" ? TestProtocol : protocol);

    const runMayHoldLocks = this.role === "service" || this.exposed || this.#branches.size > 0;
    await branch.connect(runMayHoldLocks);
    this.#branches.set(source, branch);
    return branch;
  }

  /**
   * Waits for operations that the application has not awaited, such as the insert of an audit row. Refusing them would
   * end the process with an unhandled rejection. An ORM needs several ticks to get from one statement to the next.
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

  /** Ends the work and prepares the branches. Call `drain` first. */
  async prepare(): Promise<void> {
    if (this.remaining <= 0) this.cancel(this.#timedOut());
    this.#checkAlive();
    if (this.calls > 0)
      throw this.fail("rollback-only", "a call is still in progress; await all calls before you return");

    this.ended = true;
    clearTimeout(this.#timer);
    await this.#each((branch) => branch.endWork());
    this.#checkAlive(); // cancelled branches are rolled back, and would look like ones that only read

    this.#dropUndoneCallbacks();
    const obstacle = this.#forbidden ?? this.#obstacle();
    if (obstacle) throw this.fail("rollback-only", obstacle);

    const watched = this.role === "service" && this.callbacks.length > 0;
    await this.#each((branch, i) => branch.prepare(watched && i === 0), this.remaining);
    if (this.failure) throw this.failure;
  }

  #checkAlive(): void {
    if (this.failure) throw this.failure;
    this.signal.throwIfAborted();
  }

  #dropUndoneCallbacks(): void {
    this.callbacks = this.callbacks.filter(({ scopes, inside }) => {
      const undone = scopes.filter((scope) => scope.undone).map((scope) => scope.transaction);
      if (undone.length === 0) return true;

      // Dropping the callback of another task would lose, say, the mail for work that commits.
      const certainlyUndone = undone.some((transaction) => inside.includes(transaction) && !transaction.overlapped);
      if (!certainlyUndone) {
        this.forbidSuccess(
          "a local transaction was rolled back, and a callback of afterCommit() may belong to it or to work that overlapped it; " +
            "call afterCommit() after the local commit, when no local transaction is open",
        );
      }
      return false;
    });
  }

  /** Returns why the work of a request that has no failure must not commit. */
  #obstacle(): string | undefined {
    if ([...this.scopesWithRemoteWork].some((scope) => scope.undone)) {
      return (
        "a local transaction or savepoint was rolled back, but a call or payload from the time when it was open would commit; " +
        "let the request fail, or make the call when no such transaction is open"
      );
    }
    if (this.role !== "service") return undefined;

    if (this.callbacks.length > 0 && this.#branches.size === 0) {
      return "afterCommit() needs a statement on a wrapped pool, because a service learns the outcome from its database";
    }
    if (this.receipts.size + this.#branches.size > MAX_RECEIPTS) {
      return `the request has more than ${MAX_RECEIPTS} branches; merge its calls`;
    }
    return undefined;
  }

  /** Interrupts the work, and rolls back what is not prepared. */
  cancel(reason: unknown): void {
    this.#controller.abort(reason);
    // In test mode, even a "prepared" branch is an open transaction, which must not return to the pool.
    if (!(this.role === "test" && this.ended)) void this.close();
  }

  /** Rolls back what is not prepared, and returns all connections. `commit` still works, on other connections. */
  async close(): Promise<void> {
    this.#stopWork();
    await this.#each((branch) => branch.close());
  }

  /** Rolls back all branches of a caller. If that fails for a prepared one, the agent does it. */
  async rollBack(): Promise<void> {
    this.#stopWork();
    const rollBack = (branch: Branch) => (branch.state === "prepared" ? branch.settle("ROLLBACK") : branch.close());
    await this.#each(rollBack).catch(() => {});
  }

  /** Commits the prepared branches of a caller. */
  commit(): Promise<void> {
    return this.#each((branch) => branch.settle("COMMIT"));
  }

  #stopWork(): void {
    const wasWorking = !this.ended && this.calls + this.#operations.size > 0;
    this.ended = true;
    clearTimeout(this.#timer);
    if (!wasWorking) return;

    this.#controller.abort(new ConcordatError("no-transaction", "the request has ended", { id: this.id }));
    for (const branch of this.#branches.values()) branch.interrupt();
  }

  /** Runs a step that no cancellation interrupts in all branches at once. It closes a connection that hangs. */
  #each(step: (branch: Branch, i: number) => Promise<void>, timeout = 0): Promise<void> {
    return this.inTurn(async () => {
      const steps = [...this.#branches.values()].map((branch, i) => branch.limit(timeout, () => step(branch, i)));
      for (const result of await Promise.allSettled(steps)) if (result.status === "rejected") throw result.reason;
    });
  }

  /** The callback will run as local work, with the application's own context of this moment, such as its tenant. */
  addCallback(callback: () => unknown, scopes = this.openScopes): void {
    this.callbacks.push({ run: AsyncResource.bind(() => local(callback)), scopes, inside: this.ownership.known });
  }

  async runCallbacks(): Promise<void> {
    for (const callback of this.callbacks) {
      try {
        await callback.run();
      } catch (error) {
        process.emitWarning(`a callback of transaction ${this.id} failed: ${messageOf(error)}`, "ConcordatWarning");
      }
    }
  }

  /** Runs the callbacks of a service in the background, if and when its watched branch commits. */
  watchForCommit(): void {
    const [watched] = this.#branches.values();
    if (!watched || this.callbacks.length === 0) return;

    const pending: Promise<void> = outside(async () => {
      if (await watched.commits()) await this.runCallbacks();
      globals.pendingCallbacks.delete(pending);
    });
    globals.pendingCallbacks.add(pending);
  }
}
