// The central object of the library: the state of one handler or transaction function while it runs. Wrapped pools and
// HTTP clients find it through the async context.
//
// A request opens one database transaction (a branch) per pool, and normally prepares them all when it ends. If the
// caller asked for a hold, a service leaves its branches open for the next call instead. The hold records each
// completed call as a "step", and the response carries a "ticket" that the next call presents to continue from that
// step.

import type { KeyObject } from "node:crypto";
import { setMaxListeners } from "node:events";
import { Branch, type OnePhase } from "../branch/branch.js";
import { type IsolationLevel, isStricter } from "../branch/isolation.js";
import { commitOnePhase } from "../branch/one-phase.js";
import type { Pool } from "../branch/pool.js";
import { prepare } from "../branch/prepare.js";
import type { BranchScope } from "../branch/scope.js";
import { close, settle } from "../branch/settle.js";
import { testDialect } from "../branch/test-mode.js";
import type { HeldBranch } from "../hold/held-branch.js";
import type { Hold } from "../hold/hold.js";
import type { LimitedPool } from "../hold/limits.js";
import { RemoteHolds } from "../hold/remote-hold.js";
import { Sender } from "../hold/sender.js";
import type { HeldWork } from "../hold/steps.js";
import { LocalBranch } from "../localtx/branch.js";
import { Statements } from "../localtx/statement.js";
import { Turns } from "../localtx/turns.js";
import { Mutex } from "../support/mutex.js";
import { within } from "../support/time.js";
import { ConcordatError, type FailureKind, named } from "../wire/errors.js";
import { Failures } from "../wire/failures.js";
import { MAX_RECEIPTS, millis } from "../wire/names.js";
import type { HoldMode } from "../wire/second-call.js";
import type { RunParameters } from "../wire/signing.js";
import type { ScopedCallback } from "./callback.js";
import { Effects } from "./effects.js";

/** How long a failed request waits for running statements before interrupting them, in milliseconds. */
const GRACE_PERIOD = 500;

export interface RequestOptions extends RunParameters {
  /** `test` is a caller in test mode. */
  role: "caller" | "service" | "test";
  /** Whether this request uses holds and, if it does not, why. */
  holdMode: HoldMode;
  signingKey?: KeyObject;
  /** Whether the caller allows a one-phase commit. */
  allowsOnePhase?: boolean;
  isolation?: IsolationLevel;
  independent?: boolean;
  /** Defaults to true. */
  readWaits?: boolean;
  hasSafeMethod?: boolean;
}

/**
 * The work of one handler, or of one run of the caller's function: its branches, calls and callbacks.
 *
 * A successful request ends in three stages:
 *
 * 1. `turns.drain` waits for statements that the application did not await.
 * 2. `endWork` rejects further work, and checks that the request may commit.
 * 3. `prepare` prepares the branches. In a hold, `endCall` and `keepInHold` leave them open instead.
 *
 * Every request must then be closed, whether or not it succeeded.
 */
export class Request {
  readonly id: string;
  readonly run: string;
  /** The run's full name, in the form ID:RUN. */
  readonly name: string;
  readonly role: RequestOptions["role"];
  /**
   * Whether redirects are forbidden. Some callers' HTTP clients follow a redirect automatically, and would lose the
   * receipts in the redirect response.
   */
  readonly noRedirect: boolean;
  /** The caller has asked for a transaction that is serializable across databases (see docs/design/serializable.md). */
  readonly serializable: boolean;
  isolation?: IsolationLevel;
  /** Whether this request may open its own branch in a database that the run already uses. */
  independent: boolean;

  readonly failures: Failures;
  /** The mutex that serializes the request's database operations, and the record of what is in progress. */
  readonly turns: Turns;
  readonly branches = new Map<Pool, LocalBranch>();
  /** The state of the request's outgoing calls, including the receipts and tickets that they returned. */
  readonly sender: Sender;
  /** The holds that this request's calls have begun in other services. */
  readonly remoteHolds: RemoteHolds;
  /** The effects that a database rollback cannot undo: callbacks, payloads, and writes made by other services. */
  readonly effects: Effects;

  /** The hold in which this request runs, if any. The hold then owns the request's branches. */
  hold?: Hold<ScopedCallback>;
  /** With holds, calls are sent one at a time, because each needs the tickets that the previous one returns. */
  readonly callQueue = new Mutex();

  /** The response has started. Statements in progress may finish, but no more connections can be checked out. */
  responding = false;
  usedPool = false;

  readonly #allowsOnePhase: boolean;
  readonly #readWaits: boolean;
  readonly #hasSafeMethod: boolean;
  readonly #timeout: number;
  readonly #deadline: number;
  readonly #timer: NodeJS.Timeout;
  readonly #controller = new AbortController();
  /** The state that a hold uses to record this request as a step, or to undo its work. */
  readonly #heldWork: HeldWork;
  /** Set by `close`. Resolves once this request has released its hold, so that the next request can use it. */
  #leftHold?: Promise<void>;

  constructor(options: RequestOptions) {
    this.id = options.id;
    this.run = options.run;
    this.name = `${options.id}:${options.run}`;
    this.role = options.role;
    this.noRedirect = options.noRedirect ?? false;
    this.serializable = options.serializable ?? false;
    this.isolation = options.isolation;
    this.independent = options.independent ?? false;
    this.#allowsOnePhase = options.allowsOnePhase ?? false;
    this.#readWaits = options.readWaits ?? true;
    this.#hasSafeMethod = options.hasSafeMethod ?? false;

    this.#timeout = options.timeout;
    this.#deadline = performance.now() + options.timeout;
    this.#timer = setTimeout(() => this.cancel(this.#timedOut()), options.timeout);
    setMaxListeners(0, this.signal);

    this.failures = new Failures(options.id, options.holdMode);
    this.turns = new Turns(options.id, this.signal, this.failures);
    this.effects = new Effects(options.id, this.turns, options.role === "service");
    this.sender = new Sender(options, this.#deadline, this.turns);
    this.remoteHolds = new RemoteHolds(this.sender);

    const cancel = (reason: unknown) => this.cancel(reason);
    this.#heldWork = { turns: this.turns, branches: [], remoteHolds: this.remoteHolds, cancel };
  }

  /** A signal that aborts when the request times out or is cancelled. */
  get signal(): AbortSignal {
    return this.#controller.signal;
  }

  /** Whether the request has a service's restrictions, which a survey applies too. */
  get isHandler(): boolean {
    return this.role === "service" || this.failures.survey !== undefined;
  }

  get remaining(): number {
    return this.#deadline - performance.now();
  }

  /** The reason why the request cannot commit, if any. */
  get failure(): ConcordatError<FailureKind> | undefined {
    return this.failures.failure;
  }

  get ended(): boolean {
    return this.turns.ended;
  }

  /**
   * Whether this request has called a service or tried to prepare a branch. In either case, prepared branches may
   * exist.
   */
  get exposed(): boolean {
    return this.sender.madeCall || this.#databaseBranches.some((branch) => branch.triedToPrepare);
  }

  /** The outcome of the one-phase commit, if one was attempted. */
  get onePhase(): OnePhase | undefined {
    return this.#databaseBranches[0]?.onePhase;
  }

  /**
   * The options and state that the request shares with its branches. The options cannot change once the request has
   * used a pool.
   */
  get scope(): BranchScope {
    const { name, isolation, serializable, independent, signal, failures } = this;
    const { lockWait, waits, began } = this.sender.parameters;

    // A read-only branch ends with its call. If a later call writes a value based on what the branch read, the database
    // cannot detect a lost update. A service therefore tells its caller which databases it has read (see
    // branch/reads.ts). A serializable run does not need this, because it keeps all its branches until the decision.
    const reportsReads = this.role === "service" && !serializable;
    return {
      run: name,
      deadline: this.#deadline,
      lockWait,
      waits,
      began,
      poolTimeout: Math.max(millis(lockWait), 1000),
      isolation,
      serializable,
      independent,
      readWaits: this.#readWaits,
      hasSafeMethod: this.#hasSafeMethod,
      inCaller: this.role !== "service",
      signal,
      failures,
      protectedReads: reportsReads ? this.sender.protectedReads : undefined,
    };
  }

  get #databaseBranches(): Branch[] {
    return [...this.branches.values()].map(({ branch }) => branch);
  }

  /** Whether the library may have rejected a statement or call, because the run failed or the request had ended. */
  get hasRefusedWork(): boolean {
    return Boolean(this.failure) || this.signal.aborted || this.turns.wasUsedTooLate;
  }

  /** The error that made one of the request's branches unusable, if any. */
  get lostBranch(): Error | undefined {
    return this.#databaseBranches.find((branch) => branch.lost)?.lost;
  }

  /** The receipts of the request's own prepared branches. */
  get ownReceipts(): string[] {
    return this.#databaseBranches.filter(({ state }) => state === "prepared").map(({ receipt }) => receipt);
  }

  /** Those of `ownReceipts` that a caller commits or rolls back itself. The agents settle the others. */
  get receiptsToSettle(): string[] {
    const branches = this.#databaseBranches.filter(({ state, protocol }) => state === "prepared" && protocol.maySettle);
    return branches.map(({ receipt }) => receipt);
  }

  #timedOut(): ConcordatError {
    const advice =
      this.role === "service"
        ? "the caller's timeout option, and maxTimeout if this service sets it"
        : "the timeout option, to at most 60000, and the deadline option";
    const message = `the run took longer than its timeout of ${millis(this.#timeout)} ms and was rolled back; raise ${advice}`;
    return new ConcordatError(
      "timeout",
      named("transaction-timeout", `${message}${this.sender.log.adviceAfterTimeout(this.#timeout)}`),
      { id: this.id },
    );
  }

  /** Throws unless the request accepts new work. */
  checkOpen(): void {
    this.turns.check();
    if (this.responding) throw this.turns.tooLate();
  }

  /** Sets the isolation level of a route, or of a nested transaction function. */
  setIsolation(level: IsolationLevel): void {
    if (!this.usedPool) {
      this.isolation = level;
    } else if (!this.isolation || isStricter(level, this.isolation)) {
      throw this.failures.fail(
        "rollback-only",
        named(
          "isolation-too-late",
          `the isolation level was set too late: the option isolation: "${level}" follows the request's first ` +
            "statement; set it on the outermost transaction function, or on the route before any middleware that uses " +
            "the database",
        ),
      );
    }
  }

  /** Returns the request's branch for a pool, acquiring a connection on first use. */
  async branch(pool: LimitedPool): Promise<LocalBranch> {
    this.checkOpen();
    this.usedPool = true;

    // A branch has no connection while its begin waits for maintenance. That wait ends before the next turn.
    const known = this.branches.get(pool);
    return known?.branch.connection ? known : this.turns.track(this.turns.inTurn(() => this.#connect(pool)));
  }

  /** Borrows the pool's branch from the hold, or creates one, unless a concurrent checkout has already done so. */
  async #connect(pool: LimitedPool): Promise<LocalBranch> {
    this.turns.check();
    const branch =
      this.branches.get(pool) ?? (await (this.hold?.use(this.#heldWork, this.scope, pool) ?? this.#begin(pool)));
    this.branches.set(pool, branch);
    return branch;
  }

  async #begin(pool: Pool): Promise<LocalBranch> {
    const branch = new Branch(
      this.scope,
      pool,
      this.role === "test" ? testDialect(pool.dialect, this.isHandler) : pool.dialect,
    );

    // If the run holds locks, waiting for a connection could deadlock, so the wait gets a time limit.
    const runMayHoldLocks = this.role === "service" || this.exposed || this.branches.size > 0;
    await branch.connect(runMayHoldLocks);
    return new LocalBranch(new Statements(branch), this.turns);
  }

  /** Waits for running statements, but only briefly, so that a slow statement does not delay a rollback. */
  async drainBriefly(): Promise<void> {
    if (!this.failure) await within(GRACE_PERIOD, this.signal, (signal) => this.turns.drain(signal));
  }

  /**
   * Stops accepting work once the handler or transaction function has succeeded. Throws if the work must not commit.
   * Call `turns.drain` first.
   */
  async endWork(): Promise<void> {
    if (this.remaining <= 0) this.cancel(this.#timedOut());
    this.checkAlive();

    // An unfinished call's receipts would arrive too late, and the run would commit without its work.
    if (this.turns.calls > 0) {
      throw this.failures.fail(
        "rollback-only",
        named("call-in-progress", "a call is still in progress; await all calls before you return"),
      );
    }

    this.turns.ended = true;
    await this.#each((local) => local.endWork());
    this.checkAlive();
    this.effects.endWork();

    const hasNoBranch = (this.hold ?? this).branches.size === 0;
    if (this.isHandler && this.effects.callbacks.length > 0 && hasNoBranch) {
      this.failures.forbidSuccess(
        named(
          "wrong-context",
          "a service learns the outcome from its database, but this request did not use a database; afterCommit() and " +
            "afterRollback() need a statement on a wrapped pool",
        ),
      );
    }

    // `forbidSuccess` does not fail the run immediately; it only stores its reason in `veto`. Fail the run now, because
    // the work would otherwise commit.
    if (this.failures.veto) throw this.failures.fail("rollback-only", this.failures.veto);
  }

  /**
   * Waits for the hold to become free, locks it, and rolls back any steps after the one that `ticket` names. The first
   * call has no ticket.
   */
  async enterHold(hold: Hold<ScopedCallback>, ticket?: string): Promise<void> {
    await hold.enter(this.#heldWork);
    this.hold = hold;
    if (ticket !== undefined) await hold.returnTo(ticket, this.#heldWork);
  }

  /** Stores the request's work in its hold. Returns the new ticket, or undefined if there is nothing to hold. */
  keepInHold({ withCallbacks }: { withCallbacks: boolean }): string | undefined {
    return this.hold?.keep(this.#heldWork, withCallbacks ? this.effects.callbacks : []);
  }

  /** Ends a hold and takes ownership of all its work up to and including the ticket's step. */
  async takeOver(hold: Hold<ScopedCallback>, ticket?: string): Promise<void> {
    await this.enterHold(hold, ticket);

    const { branches, steps } = hold.handOver();
    this.hold = undefined;
    for (const held of branches) this.branches.set(held.branch.pool, held.passTo(this.scope, this.turns));
    for (const { callbacks, remoteHolds } of steps) {
      this.effects.callbacks.push(...callbacks);
      this.remoteHolds.list.push(...remoteHolds.list);
    }
  }

  /** Makes the held branches ready for the next call, and reports whether the current call was read-only. */
  async endCall(): Promise<boolean> {
    this.checkAlive();
    await this.#eachHeld((held) => held.endCall());
    return this.#onlyRead();
  }

  /** Reports whether the request has nothing to commit. Call `endWork` first. */
  async isReadOnly(): Promise<boolean> {
    // Ask each database, because even a SELECT can write through a stored function.
    await this.#each(({ branch }) => branch.noteHiddenWrites());
    return this.#onlyRead();
  }

  #onlyRead(): boolean {
    this.checkAlive();

    const hasWritten = this.#databaseBranches.some((branch) => branch.call.wrote);
    return !hasWritten && this.effects.callbacks.length === 0 && !this.effects.hasRemoteWrites;
  }

  /** Undoes the writes of a failed call in a hold. The branches stay open, as if the call had only read. */
  async rollBackCall(): Promise<void> {
    this.checkAlive();
    this.#stopWork();
    await this.#eachHeld((held) => held.rollBackCall());

    // The writes that this call made in other services must be undone too. The only way to do that is to discard all
    // the receipts and tickets that those services returned. A ticket does not separate writes from reads, so the
    // services' reads are discarded as well. Set `hasUnvalidatedReads` to record that a serializable run can no longer
    // check those reads for conflicts.
    if (this.effects.hasRemoteWrites) {
      this.sender.hasUnvalidatedReads = true;
      this.sender.receipts.clear();
      this.sender.changedTickets.clear();
      await this.remoteHolds.drop({ needsReads: true });
    }

    // If the request was cancelled during the rollback, `close` has already given up the hold.
    if (this.#leftHold) throw this.signal.reason;
    if (this.lostBranch) throw this.failure ?? this.failures.failConflict("lost-hold", this.lostBranch);
  }

  /**
   * Prepares the holds that this request began in other services, and then the request's own branches. Call `endWork`
   * first.
   *
   * If the run qualifies for a one-phase commit, this method commits the branch instead of preparing it. In that case,
   * an exception means that nothing was committed. If the method returns normally, `onePhase` contains the outcome.
   */
  async prepare(): Promise<void> {
    await this.remoteHolds.prepare();
    this.checkAlive();
    clearTimeout(this.#timer);

    if (this.role === "service" && this.sender.receipts.size + this.branches.size > MAX_RECEIPTS) {
      throw this.failures.fail(
        "rollback-only",
        named("transaction-too-large", `the request has more than ${MAX_RECEIPTS} branches; merge its calls`),
      );
    }

    const inOnePhase = this.#mayCommitInOnePhase;
    const end = ({ branch, hasChangedState }: LocalBranch) =>
      inOnePhase ? commitOnePhase(branch, hasChangedState) : prepare(branch, branch === this.#watched, hasChangedState);
    await this.#each(end, this.remaining);

    if (this.onePhase) return; // the branch may have committed, so it is too late to fail the run
    if (this.failure) throw this.failure;

    // The lock timeout of a deferred trigger ends with the run, and an error handler may have hidden it.
    if (this.remaining <= 0) {
      this.cancel(this.#timedOut());
      this.checkAlive();
    }
    this.sender.checkProtectedReads(this.ownReceipts);
  }

  /**
   * Whether the caller allows a one-phase commit, and the run has exactly one branch (rule L16 in
   * docs/design/libraries/caller.md). A run that has called a service never qualifies, because even a call that failed
   * may have begun a branch in the service. Serializable runs are excluded too, because their check for conflicts works
   * only on a prepared branch.
   */
  get #mayCommitInOnePhase(): boolean {
    const hasRemoteWork = this.sender.madeCall || this.effects.payloads.length > 0;
    return this.#allowsOnePhase && !this.serializable && this.branches.size === 1 && !hasRemoteWork;
  }

  /**
   * The branch that a service polls to learn the transaction's outcome, so that it can run its callbacks. This branch
   * must be prepared even if it is read-only. Prefer a branch that wrote, because a read-only one may be on a read
   * replica, which cannot prepare transactions.
   */
  get #watched(): Branch | undefined {
    if (this.role !== "service" || this.effects.callbacks.length === 0) return undefined;

    const branches = this.#databaseBranches;
    return branches.find((branch) => branch.effects.sentWrite) ?? branches[0];
  }

  /**
   * Throws if the request failed or was cancelled. Its branches may then have been rolled back, and without this check
   * they could be mistaken for read-only branches that have nothing to commit.
   */
  checkAlive(): void {
    if (this.failure) throw this.failure;
    this.signal.throwIfAborted();
  }

  /** Interrupts the work, and rolls back what is not prepared. */
  cancel(reason: unknown): void {
    this.#controller.abort(reason);
    // In test mode, a "prepared" branch is really an open transaction. Calling `close` after the transaction function
    // has ended would return the connection to the pool with that transaction still open, so let `commit` or `rollBack`
    // release the connection.
    if (!(this.role === "test" && this.ended)) void this.close();
  }

  /**
   * Rolls back everything that is neither prepared nor held, and releases the connections. `commit` can still be called
   * afterwards, and acquires new connections.
   */
  async close(): Promise<void> {
    this.#stopWork();
    const { hold } = this;

    if (hold) {
      // Leave the hold only once, because its branches may be serving the next call afterwards.
      this.#leftHold ??= this.turns.inTurn(() => hold.leave(this.#heldWork));
      await this.#leftHold;
    } else {
      await Promise.all([this.#each(({ branch }) => close(branch)), this.remoteHolds.drop()]);
    }
  }

  /** Rolls back all of a caller's branches. If that fails for a prepared branch, the agent rolls it back later. */
  async rollBack(): Promise<void> {
    this.#stopWork();
    const rollBack = ({ branch }: LocalBranch) =>
      branch.state === "prepared" ? settle(branch, "ROLLBACK") : close(branch);
    await Promise.all([this.#each(rollBack).catch(() => {}), this.remoteHolds.drop()]);
  }

  /** Commits the prepared branches of a caller. */
  commit(): Promise<void> {
    return this.#each(({ branch }) => settle(branch, "COMMIT"));
  }

  /** Rejects all further statements and calls, and interrupts any that are still in progress. */
  #stopWork(): void {
    const wasWorking = !this.ended && this.turns.isBusy;
    this.turns.ended = true;
    this.turns.ownership.close();
    clearTimeout(this.#timer);
    if (!wasWorking) return;

    this.#controller.abort(
      new ConcordatError("no-transaction", named("request-ended", "the request has ended"), { id: this.id }),
    );
    for (const branch of this.#databaseBranches) branch.interrupt();
  }

  /** Runs an operation on all of the request's branches, with exclusive use of their connections. */
  #each(step: (branch: LocalBranch) => Promise<void>, timeout = 0): Promise<void> {
    return this.turns.inTurn(() => runOnAll([...this.branches.values()], step, timeout));
  }

  /** Runs an operation as `#each` does, but on the branches that the request has borrowed from its hold. */
  #eachHeld(step: (branch: HeldBranch) => Promise<void>): Promise<void> {
    return this.turns.inTurn(() => runOnAll(this.#heldWork.branches, step, 0));
  }

  /** Runs a service's callbacks in the background, once the watched branch has been settled. */
  watchForOutcome(): void {
    const watched = this.#watched;
    if (watched) this.effects.runCallbacksAfter(watched);
  }
}

/**
 * Runs `step` on all branches concurrently, waits for all of them, and then throws the first error. Cancellation does
 * not interrupt these operations, but a connection that hangs is closed.
 */
async function runOnAll<T extends { branch: Branch }>(all: T[], step: (one: T) => Promise<void>, timeout: number) {
  const steps = all.map((one) => one.branch.limit(timeout, () => step(one)));
  for (const result of await Promise.allSettled(steps)) if (result.status === "rejected") throw result.reason;
}
