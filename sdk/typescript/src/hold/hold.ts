// This directory keeps a service's branches open between calls, so that a later call can see an earlier call's writes.
//
// A service normally prepares its branches before it responds, and a prepared branch accepts no more statements. If the
// caller asks for a "hold", the service leaves its branches open and returns a "ticket" instead of a receipt. The
// process that keeps the connections open is the "holder", and each call that it executes is a "step". A ticket
// identifies both the holder and the step.
//
// For example, a caller creates an order and then adds a line to it:
//
// 1. POST /orders reaches replica A, which begins a branch, runs the handler, and returns a ticket for step 1.
// 2. POST /orders/7/lines carries that ticket, but the load balancer picks replica B. B responds with status 421
//    without running the handler, and the caller's library resends the request until it reaches A.
// 3. A sets a savepoint, runs the handler on the same connection, and returns a ticket for step 2. If that response is
//    lost and the call is repeated with the first ticket, A rolls back step 2 first, so the line is added only once.
// 4. The caller's function returns. Its library sends an OPTIONS request with the latest ticket, and A prepares the
//    branch and responds with the receipt.
//
// A "sender" is any process that makes calls. If service X calls service Y, then X is a sender, and Y's hold is one of
// X's "remote" or "downstream" holds. X ends Y's hold when it ends its own.
//
// This file, held-branch.ts and holder.ts implement the service's side. exchange.ts and remote-hold.ts implement the
// sender's side. See docs/design/libraries/hold.md.

import { Branch } from "../branch/branch.js";
import type { Pool } from "../branch/pool.js";
import type { BranchScope } from "../branch/scope.js";
import { close } from "../branch/settle.js";
import type { LocalBranch } from "../localtx/branch.js";
import type { Turns } from "../localtx/turns.js";
import { Mutex } from "../support/mutex.js";
import { withoutContext } from "../support/storage.js";
import { within } from "../support/time.js";
import { named } from "../wire/errors.js";
import { randomName } from "../wire/names.js";
import { HeldBranch } from "./held-branch.js";
import type { LimitedPool } from "./limits.js";
import type { HeldWork, Step } from "./steps.js";

const MAX_STEPS = 256;

/** The part of a Holder that a hold depends on. */
export interface Registry<Callback> {
  readonly id: string;
  readonly maxHolds?: number;
  readonly holds: Set<Hold<Callback>>;
  /** Called with the callbacks of steps that have been rolled back. */
  onRolledBack(callbacks: Callback[], run: string): void;
}

/**
 * The branches that a service keeps open between the calls of one run.
 *
 * Each call is a separate request, which borrows the branches between `enter` and `leave`. The final request, with
 * `end=prepare`, takes ownership of them and prepares them as an ordinary request would.
 */
export class Hold<Callback> {
  readonly branches = new Map<Pool, HeldBranch>();
  /** Every ticket that the hold has issued, including those for steps that were rolled back. */
  readonly issued = new Set<string>();
  /** Resolves when the hold has been rolled back, or handed over to be prepared. */
  readonly finished: Promise<void>;

  readonly #steps: Step<Callback>[] = [];
  /** Lets only one request at a time use the hold. */
  readonly #mutex = new Mutex();
  readonly #deadline: number;
  /** The request that is using the hold, and the function that releases its lock on `#mutex`. */
  #current?: { work: HeldWork; unlock(): void };
  /** Unregisters the hold, and resolves `finished`. */
  readonly #finish: () => void;

  constructor(
    private readonly holder: Registry<Callback>,
    readonly run: string,
    timeout: number,
  ) {
    this.#deadline = performance.now() + timeout;
    holder.holds.add(this);

    // Roll back the hold when it expires. There is no need to interrupt a running call: it has the same deadline, and
    // reports the timeout itself.
    const timer = setTimeout(() => this.#mutex.run(() => this.#rollBack()), timeout).unref();
    const { promise, resolve } = Promise.withResolvers<void>();
    this.finished = promise;
    this.#finish = () => {
      clearTimeout(timer);
      holder.holds.delete(this);
      resolve();
    };
  }

  get remaining(): number {
    return this.#deadline - performance.now();
  }

  /** Whether a branch has become unusable, for example by losing its connection. The hold can then never commit. */
  get #isBroken(): boolean {
    return [...this.branches.values()].some(({ branch }) => branch.lost);
  }

  /** Waits for exclusive use of the hold. Unless this rejects, call `leave` or `handOver` afterwards. */
  async enter(work: HeldWork): Promise<void> {
    this.#current = { work, unlock: await this.#mutex.lock(work.turns.signal) };
  }

  /**
   * Rolls back every step after the ticket's step. The sender did not receive or did not keep the tickets for those
   * steps, so their work must not commit.
   */
  async returnTo(ticket: string, { turns }: HeldWork): Promise<void> {
    const index = this.#steps.findIndex((step) => step.ticket === ticket);
    if (index < 0) throw turns.failures.failConflict("lost-hold");

    // `inTurn` serializes the request's database operations, which prevents a timeout from ending the hold halfway
    // through this rollback.
    await turns.inTurn(async () => {
      const forgotten = this.#steps.splice(index + 1);
      for (const step of [...forgotten].reverse()) await this.#forget(step);
      this.#runRollbackCallbacks(forgotten);
    });
    if (this.#isBroken) throw turns.failures.failConflict("lost-hold");
    turns.signal.throwIfAborted();
  }

  /** Lends the hold's branch for a pool to the current request, creating the branch if necessary. */
  async use(work: HeldWork, scope: BranchScope, pool: LimitedPool): Promise<LocalBranch> {
    let held = this.branches.get(pool);
    if (held) held.beginCall(scope, work.turns);
    else held = await this.#add(scope, work.turns, pool);

    work.branches.push(held);
    return held.local;
  }

  /**
   * Creates a branch and acquires its connection. Holds may use only part of a pool, so this first waits for a free
   * slot, with the same time limit as a pool checkout.
   */
  async #add(scope: BranchScope, turns: Turns, pool: LimitedPool): Promise<HeldBranch> {
    const branch = new Branch(scope, pool, pool.dialect, true);
    const limit = this.holder.maxHolds ?? pool.slots.defaultLimit;
    if (limit === 0) {
      throw scope.failures.fail(
        "rollback-only",
        named(
          "holds-not-supported",
          "this service cannot hold transactions open, because its pool has only one connection; raise the pool's size " +
            "(max or connectionLimit)",
        ),
      );
    }

    branch.reconnect = () => this.#connect(branch, pool, limit);
    await this.#connect(branch, pool, limit);

    const held = new HeldBranch(branch, turns);
    this.branches.set(pool, held);
    return held;
  }

  /** Takes a slot and a connection. The branch keeps both until it releases the connection. */
  async #connect(branch: Branch, pool: LimitedPool, limit: number): Promise<void> {
    const { scope } = branch;
    await within(scope.poolTimeout, scope.signal, (signal) => pool.slots.take(this, limit, signal)).catch(() => {
      scope.signal.throwIfAborted();
      const cause = `the pool was at its max holds limit (${limit}); raise maxHolds or the pool's size`;
      throw scope.failures.failConflict("exhausted", cause);
    });

    await branch.connect(true).catch((error) => {
      pool.slots.free(this);
      throw error;
    });

    // The OPTIONS request that ends the hold may never arrive. In that case, the database's agent terminates the
    // session after the run has ended, and the driver reports a lost connection. When that happens, roll back the rest
    // of the hold without waiting for it to expire.
    branch.onRelease = () => {
      pool.slots.free(this);
      if (branch.lost) void this.#mutex.run(async () => this.#isBroken && (await this.#rollBack()));
    };
  }

  /**
   * Records the current request's work as a step, and returns its ticket, or undefined if there is nothing to hold. The
   * callbacks move to the step, leaving the given array empty.
   */
  keep(work: HeldWork, callbacks: Callback[]): string | undefined {
    const isEmpty = this.#steps.length + this.branches.size + work.remoteHolds.list.length === 0;
    if (isEmpty) return undefined;
    if (this.#steps.length === MAX_STEPS) {
      throw work.turns.failures.fail(
        "rollback-only",
        named(
          "transaction-too-large",
          `a transaction can call one service at most ${MAX_STEPS} times; use fewer calls`,
        ),
      );
    }

    const ticket = `${this.holder.id}.${randomName(16)}`;
    this.#steps.push({ ...work, ticket, callbacks: callbacks.splice(0) });
    this.issued.add(ticket);
    return ticket;
  }

  /** Releases the hold for the next request. The current request's work is undone unless `keep` has recorded it. */
  async leave(work: HeldWork): Promise<void> {
    const { failures, signal } = work.turns;

    // Each request has its own `turns` object, so comparing them shows whether the latest step is this request's.
    const wasKept = this.#steps.at(-1)?.turns === work.turns;
    if (!wasKept && !failures.failure) await this.#undo(work, { needsReads: !signal.aborted });

    if (this.#isBroken && !signal.aborted) failures.failConflict("lost-hold");

    const isOver = failures.failure || this.#isBroken || this.#steps.length === 0;
    if (isOver) await Promise.all([this.#rollBack(), work.remoteHolds.drop()]);
    this.#unlock();
  }

  /** Ends the hold, and hands all its work to the current request, which will prepare it. */
  handOver(): { branches: HeldBranch[]; steps: Step<Callback>[] } {
    const all = { branches: [...this.branches.values()], steps: this.#steps.splice(0) };

    this.branches.clear();
    this.#finish();
    this.#unlock();
    return all;
  }

  /**
   * Interrupts the current call, and rolls everything back.
   *
   * The run may continue after the rollback, which risks a lost update. Suppose that a call in this hold read a balance
   * at an isolation level that prevents lost updates. Once the branch is rolled back, the database can no longer detect
   * a concurrent change to that balance. The run therefore must not write to that database (see branch/reads.ts). Set
   * `needsReads` to find out which databases are affected.
   *
   * @returns the affected databases, or undefined if they cannot be determined. Rely on this only with `needsReads`.
   */
  drop({ needsReads = false } = {}): Promise<string[] | undefined> {
    const interrupted = this.#current?.work;
    interrupted?.cancel(interrupted.turns.failures.failConflict("lost-hold"));

    return this.#mutex.run(async () => {
      // The rollback records which databases were read. It stores them in `scope` for a branch, and in `sender` for a
      // downstream hold. Collect these objects first, because the rollback also clears `branches` and `#steps`.
      const reporters = [
        ...[...this.branches.values()].map(({ branch }) => branch.scope),
        ...this.#steps.map(({ remoteHolds }) => remoteHolds.sender),
      ];
      const hasEndedEarlier = this.#steps.length === 0;
      await this.#rollBack({ needsReads });

      // The list may be incomplete if the hold was already gone, a call was cut short, or a rollback failed.
      if (hasEndedEarlier || interrupted || reporters.some(({ failures }) => failures.failure)) return undefined;
      return [...new Set(reporters.flatMap(({ protectedReads = [] }) => [...protectedReads]))];
    });
  }

  #unlock(): void {
    this.#current?.unlock();
    this.#current = undefined;
  }

  /**
   * Undoes a step whose ticket was lost or discarded on its way back to the caller.
   *
   * If the step began a branch, that branch stays open and keeps its snapshot, because the caller may still act on the
   * data that was read. For example:
   *
   * 1. The caller calls service X, and X calls this service to read a row.
   * 2. X responds with 404 and does not pass on this service's ticket, so the step is undone.
   * 3. The caller decides to write something because of the 404.
   */
  async #forget(work: HeldWork): Promise<void> {
    // `limit(0, …)` applies the default time limit, after which a hung connection is closed.
    const undone = work.branches.map((held) => held.branch.limit(0, () => held.forgetCall()));
    await Promise.all([...undone, work.remoteHolds.drop()]);
  }

  /** Undoes a call that was not recorded as a step, and ends the branches and downstream holds that it began. */
  async #undo(work: HeldWork, { needsReads = false } = {}): Promise<void> {
    const undone = work.branches.map((held) => {
      const { branch } = held;
      const beganWithCall = branch.depth === 1;
      if (beganWithCall) this.branches.delete(branch.pool);
      return branch.limit(0, () => (beganWithCall ? close(branch) : held.forgetCall()));
    });
    await Promise.all([...undone, work.remoteHolds.drop({ needsReads })]);
  }

  /** Ends the hold by rolling back all its branches and downstream holds. See `drop` for `needsReads`. */
  async #rollBack({ needsReads = false } = {}): Promise<void> {
    const closed = [...this.branches.values()].map(({ branch }) =>
      withoutContext(() => branch.limit(0, () => close(branch))),
    );
    const steps = this.#steps.splice(0);
    const dropped = steps.map((step) => step.remoteHolds.drop({ needsReads }));
    this.branches.clear();

    await Promise.all([...closed, ...dropped]);
    this.#runRollbackCallbacks(steps);
    this.#finish();
  }

  #runRollbackCallbacks(undone: Step<Callback>[]): void {
    const callbacks = undone.flatMap((step) => step.callbacks);
    if (callbacks.length > 0) this.holder.onRolledBack(callbacks, this.run);
  }
}
