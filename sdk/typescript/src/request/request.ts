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
import { ConcordatError, type FailureKind } from "../wire/errors.js";
import { Failures } from "../wire/failures.js";
import { MAX_RECEIPTS, millis } from "../wire/names.js";
import type { HoldMode } from "../wire/second-call.js";
import type { RunParameters } from "../wire/signing.js";
import type { ScopedCallback } from "./callback.js";
import { Effects } from "./effects.js";

/** For how long a failed request lets statements finish before it interrupts them, in ms. */
const GRACE_PERIOD = 500;

export interface RequestOptions extends RunParameters {
  /** `test` is a caller in test mode. */
  role: "caller" | "service" | "test";
  holdMode: HoldMode;
  signingKey?: string;
  /** A caller allows a one-phase commit. */
  allowsOnePhase?: boolean;
  isolation?: IsolationLevel;
  independent?: boolean;
}

/** The work of one handler, or of one run of the caller's function. It must be closed. */
export class Request {
  readonly id: string;
  readonly run: string;
  /** ID:RUN */
  readonly name: string;
  readonly role: RequestOptions["role"];
  readonly lockTimeout: number;
  readonly noRedirect: boolean;
  /** The caller has asked for a transaction that is serializable across databases (L17). */
  readonly serializable: boolean;
  isolation?: IsolationLevel;
  independent: boolean;

  readonly failures: Failures;
  readonly turns: Turns;
  readonly branches = new Map<Pool, LocalBranch>();
  readonly sender: Sender;
  readonly remoteHolds: RemoteHolds;
  readonly effects: Effects;

  /** The hold of which it is a call. That owns its branches. */
  hold?: Hold<ScopedCallback>;
  readonly callQueue = new Mutex();

  /** The response has started. Statements that have begun may finish, but the pools give it no more connections. */
  responding = false;
  usedPool = false;

  readonly #allowsOnePhase: boolean;
  readonly #timeout: number;
  readonly #deadline: number;
  readonly #timer: NodeJS.Timeout;
  readonly #controller = new AbortController();
  readonly #heldWork: HeldWork;
  #leftHold?: Promise<void>;

  constructor(options: RequestOptions) {
    this.id = options.id;
    this.run = options.run;
    this.name = `${options.id}:${options.run}`;
    this.role = options.role;
    this.lockTimeout = options.lockTimeout;
    this.noRedirect = options.noRedirect ?? false;
    this.serializable = options.serializable ?? false;
    this.isolation = options.isolation;
    this.independent = options.independent ?? false;
    this.#allowsOnePhase = options.allowsOnePhase ?? false;

    this.#timeout = options.timeout;
    this.#deadline = performance.now() + options.timeout;
    this.#timer = setTimeout(() => this.cancel(this.#timedOut()), options.timeout);
    setMaxListeners(0, this.signal);

    this.failures = new Failures(options.id, options.holdMode);
    this.turns = new Turns(options.id, this.signal, this.failures);
    this.effects = new Effects(options.id, this.turns);
    this.sender = new Sender(options, this.#deadline, this.turns);
    this.remoteHolds = new RemoteHolds(this.sender);

    const cancel = (reason: unknown) => this.cancel(reason);
    this.#heldWork = { turns: this.turns, branches: [], remoteHolds: this.remoteHolds, cancel };
  }

  /** Aborts at the timeout, and when the request is cancelled. */
  get signal(): AbortSignal {
    return this.#controller.signal;
  }

  get remaining(): number {
    return this.#deadline - performance.now();
  }

  /** Why it cannot commit. */
  get failure(): ConcordatError<FailureKind> | undefined {
    return this.failures.failure;
  }

  get ended(): boolean {
    return this.turns.ended;
  }

  /** It has made a call or tried to prepare, so the run may have prepared branches. */
  get exposed(): boolean {
    return this.sender.madeCall || this.#databaseBranches.some((branch) => branch.mayBePrepared);
  }

  /** What has become of its one-phase commit, if it has sent one. */
  get onePhase(): OnePhase | undefined {
    return this.#databaseBranches[0]?.onePhase;
  }

  /** What its branches know of it. None of that can change after its first use of a pool. */
  get scope(): BranchScope {
    const { name, lockTimeout, isolation, serializable, independent, signal, failures } = this;

    // A serializable run cannot commit after any read that has ended, so it needs no report of them.
    const reportsReads = this.role === "service" && !serializable;
    return {
      run: name,
      deadline: this.#deadline,
      lockTimeout,
      poolTimeout: Math.max(millis(lockTimeout), 1000),
      isolation,
      serializable,
      independent,
      inCaller: this.role !== "service",
      signal,
      failures,
      protectedReads: reportsReads ? this.sender.protectedReads : undefined,
    };
  }

  get #databaseBranches(): Branch[] {
    return [...this.branches.values()].map(({ branch }) => branch);
  }

  /** Work of the application may have failed only because it is in a transaction. */
  get hasRefusedWork(): boolean {
    return Boolean(this.failure) || this.signal.aborted || this.turns.wasUsedTooLate;
  }

  /** Why one of its branches cannot go on. */
  get lostBranch(): Error | undefined {
    return this.#databaseBranches.find((branch) => branch.lost)?.lost;
  }

  /** The receipts of its prepared branches. */
  get ownReceipts(): string[] {
    return this.#databaseBranches.filter(({ state }) => state === "prepared").map(({ receipt }) => receipt);
  }

  #timedOut(): ConcordatError {
    const advice =
      this.role === "service"
        ? "the caller's option timeout, and maxTimeout if this service sets it"
        : "the option timeout, to at most 60000, and the option deadline";
    const message = `the run took longer than its timeout of ${millis(this.#timeout)} ms and was rolled back; raise ${advice}`;
    return new ConcordatError("timeout", message, { id: this.id });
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
        `the isolation level comes too late: the option isolation: "${level}" follows the request's first ` +
          "statement; set it on the outermost transaction function, or on the route before any middleware that uses " +
          "the database",
      );
    }
  }

  /** Returns the request's branch in a pool, and takes a connection if there is none. */
  async branch(pool: LimitedPool): Promise<LocalBranch> {
    this.checkOpen();
    this.usedPool = true;
    return this.branches.get(pool) ?? this.turns.track(this.turns.inTurn(() => this.#connect(pool)));
  }

  async #connect(pool: LimitedPool): Promise<LocalBranch> {
    this.turns.check();
    const branch =
      this.branches.get(pool) ?? (await (this.hold?.use(this.#heldWork, this.scope, pool) ?? this.#begin(pool)));
    this.branches.set(pool, branch);
    return branch;
  }

  async #begin(pool: Pool): Promise<LocalBranch> {
    const branch = new Branch(this.scope, pool, this.role === "test" ? testDialect(pool.dialect) : pool.dialect);

    const runMayHoldLocks = this.role === "service" || this.exposed || this.branches.size > 0;
    await branch.connect(runMayHoldLocks);
    return new LocalBranch(new Statements(branch), this.turns);
  }

  /** Like `turns.drain`, before a rollback, which must not keep its locks for a slow statement. */
  async drainBriefly(): Promise<void> {
    if (!this.failure) await within(GRACE_PERIOD, this.signal, (signal) => this.turns.drain(signal));
  }

  /** Ends the work of a request that has succeeded, and throws unless that may commit. Call `turns.drain` first. */
  async endWork(): Promise<void> {
    if (this.remaining <= 0) this.cancel(this.#timedOut());
    this.checkAlive();

    // The receipts of such a call would come too late, and the run would commit without its work.
    if (this.turns.calls > 0) {
      throw this.failures.fail("rollback-only", "a call is still in progress; await all calls before you return");
    }

    this.turns.ended = true;
    await this.#each((local) => local.endWork());
    this.checkAlive();
    this.effects.endWork();

    const hasNoBranch = (this.hold ?? this).branches.size === 0;
    if (this.role === "service" && this.effects.callbacks.length > 0 && hasNoBranch) {
      this.failures.forbidSuccess(
        "a service learns the outcome from its database, and this request used none; afterCommit() and " +
          "afterRollback() need a statement on a wrapped pool",
      );
    }
    if (this.failures.veto) throw this.failures.fail("rollback-only", this.failures.veto);
  }

  /** Makes the request a call of a hold, when its turn has come. The first call has no ticket. */
  async enterHold(hold: Hold<ScopedCallback>, ticket?: string): Promise<void> {
    await hold.enter(this.#heldWork);
    this.hold = hold;
    if (ticket !== undefined) await hold.returnTo(ticket, this.#heldWork);
  }

  /** Leaves the request's work in its hold, and returns the ticket for that. There is none if there is nothing to hold. */
  keepInHold({ withCallbacks }: { withCallbacks: boolean }): string | undefined {
    return this.hold?.keep(this.#heldWork, withCallbacks ? this.effects.callbacks : []);
  }

  /** Ends a hold, and makes all its work up to a ticket the request's own. */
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

  /** Makes the held branches ready for the next call, and reports whether this one only read. */
  async endCall(): Promise<boolean> {
    this.checkAlive();
    await this.#eachHeld((held) => held.endCall());
    return this.#onlyRead();
  }

  /** Reports whether the request has nothing to commit. Call `endWork` first. */
  async isReadOnly(): Promise<boolean> {
    await this.#each(({ branch }) => branch.noteHiddenWrites());
    return this.#onlyRead();
  }

  #onlyRead(): boolean {
    this.checkAlive();

    const hasWritten = this.#databaseBranches.some((branch) => branch.seemsWritten);
    return !hasWritten && this.effects.callbacks.length === 0 && !this.effects.hasRemoteWrites;
  }

  /** Undoes all that a failed call of a hold would commit, so that it can be held like one that only read. */
  async rollBackCall(): Promise<void> {
    this.checkAlive();
    this.#stopWork();
    await this.#eachHeld((held) => held.rollBackCall());

    // The latest ticket of a service stands for all its earlier steps, so reads cannot be passed on without the writes.
    if (this.effects.hasRemoteWrites) {
      this.sender.hasUnvalidatedReads = true;
      this.sender.receipts.clear();
      this.sender.changedTickets.clear();
      await this.remoteHolds.drop({ needsReads: true });
    }

    if (this.#leftHold) throw this.signal.reason; // it was cancelled meanwhile
    if (this.lostBranch) throw this.failure ?? this.failures.failConflict("lost-hold", this.lostBranch);
  }

  /**
   * Prepares the holds that it began, and then its own branches. Call `endWork` first.
   * If a one-phase commit applies, it does that instead. It then throws only if nothing has committed: see `onePhase`.
   */
  async prepare(): Promise<void> {
    await this.remoteHolds.prepare();
    this.checkAlive();
    clearTimeout(this.#timer);

    if (this.role === "service" && this.sender.receipts.size + this.branches.size > MAX_RECEIPTS) {
      throw this.failures.fail("rollback-only", `the request has more than ${MAX_RECEIPTS} branches; merge its calls`);
    }

    const inOnePhase = this.#mayCommitInOnePhase;
    const end = ({ branch, hasChangedState }: LocalBranch) =>
      inOnePhase ? commitOnePhase(branch, hasChangedState) : prepare(branch, branch === this.#watched, hasChangedState);
    await this.#each(end, this.remaining);

    if (this.onePhase) return; // it may have committed, so nothing fails the run any more
    if (this.failure) throw this.failure;

    this.sender.checkProtectedReads(this.ownReceipts);
  }

  /**
   * One branch of the caller is all that the run can have changed (L16). Even a failed call may have left another.
   * Only a prepared branch can be validated, so a serializable run never does.
   */
  get #mayCommitInOnePhase(): boolean {
    const hasRemoteWork = this.sender.madeCall || this.effects.payloads.length > 0;
    return this.#allowsOnePhase && !this.serializable && this.branches.size === 1 && !hasRemoteWork;
  }

  /**
   * The branch from which a service learns the outcome for its callbacks. It is prepared even if it only read, which a
   * read replica would refuse. So a writer is preferred.
   */
  get #watched(): Branch | undefined {
    if (this.role !== "service" || this.effects.callbacks.length === 0) return undefined;

    const branches = this.#databaseBranches;
    return branches.find((branch) => branch.writeStatements > 0) ?? branches[0];
  }

  /** A cancellation rolls the branches back, after which they would look like ones that only read. */
  checkAlive(): void {
    if (this.failure) throw this.failure;
    this.signal.throwIfAborted();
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
      this.#leftHold ??= this.turns.inTurn(() => hold.leave(this.#heldWork));
      await this.#leftHold;
    } else {
      await Promise.all([this.#each(({ branch }) => close(branch)), this.remoteHolds.drop()]);
    }
  }

  /** Rolls back all branches of a caller. If that fails for a prepared one, the agent does it. */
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

  #stopWork(): void {
    const wasWorking = !this.ended && this.turns.isBusy;
    this.turns.ended = true;
    this.turns.ownership.close();
    clearTimeout(this.#timer);
    if (!wasWorking) return;

    this.#controller.abort(new ConcordatError("no-transaction", "the request has ended", { id: this.id }));
    for (const branch of this.#databaseBranches) branch.interrupt();
  }

  #each(step: (branch: LocalBranch) => Promise<void>, timeout = 0): Promise<void> {
    return this.turns.inTurn(() => stepAll([...this.branches.values()], step, timeout));
  }

  #eachHeld(step: (branch: HeldBranch) => Promise<void>): Promise<void> {
    return this.turns.inTurn(() => stepAll(this.#heldWork.branches, step, 0));
  }

  /** Runs the callbacks of a service in the background, when its watched branch is settled. */
  watchForOutcome(): void {
    const watched = this.#watched;
    if (watched) this.effects.runCallbacksAfter(watched);
  }
}

/** Runs a step that no cancellation interrupts in all branches at once. It closes a connection that hangs. */
async function stepAll<T extends { branch: Branch }>(all: T[], step: (one: T) => Promise<void>, timeout: number) {
  const steps = all.map((one) => one.branch.limit(timeout, () => step(one)));
  for (const result of await Promise.allSettled(steps)) if (result.status === "rejected") throw result.reason;
}
