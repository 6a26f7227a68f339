import { Branch } from "../branch/branch.js";
import type { Pool } from "../branch/pool.js";
import type { BranchScope } from "../branch/scope.js";
import { close } from "../branch/settle.js";
import type { LocalBranch } from "../localtx/branch.js";
import type { Turns } from "../localtx/turns.js";
import { Mutex } from "../support/mutex.js";
import { withoutContext } from "../support/storage.js";
import { within } from "../support/time.js";
import { randomName } from "../wire/names.js";
import { HeldBranch } from "./held-branch.js";
import type { LimitedPool } from "./limits.js";
import type { HeldWork, Step } from "./steps.js";

const MAX_STEPS = 256;

/** What a hold needs of its holder. */
export interface Registry<Callback> {
  readonly id: string;
  readonly maxHolds?: number;
  readonly holds: Set<Hold<Callback>>;
  /** Gets the callbacks of steps that were undone. */
  onRolledBack(callbacks: Callback[], run: string): void;
}

/**
 * The branches that a service keeps open between the calls of one run.
 *
 * Each call is a request of its own, which borrows the branches between `enter` and `leave`. The request with
 * end=prepare takes them over for good, and prepares them like an ordinary request.
 */
export class Hold<Callback> {
  readonly branches = new Map<Pool, HeldBranch>();
  /** All its tickets, also those of steps that were undone. */
  readonly issued = new Set<string>();
  /** Resolves when it has been rolled back or handed over. */
  readonly finished: Promise<void>;

  readonly #steps: Step<Callback>[] = [];
  readonly #turn = new Mutex();
  readonly #deadline: number;
  #current?: { work: HeldWork; unlock(): void };
  #finish = () => {};

  constructor(
    private readonly holder: Registry<Callback>,
    readonly run: string,
    timeout: number,
  ) {
    this.#deadline = performance.now() + timeout;
    holder.holds.add(this);

    // A call in progress has the same deadline, and reports the timeout itself.
    const timer = setTimeout(() => this.#turn.run(() => this.#rollBack()), timeout).unref();
    this.finished = new Promise((resolve) => {
      this.#finish = () => {
        clearTimeout(timer);
        holder.holds.delete(this);
        resolve();
      };
    });
  }

  get remaining(): number {
    return this.#deadline - performance.now();
  }

  get #isBroken(): boolean {
    return [...this.branches.values()].some(({ branch }) => branch.lost);
  }

  /** Waits for a request's turn. Unless this rejects, `leave` or `handOver` must follow. */
  async enter(work: HeldWork): Promise<void> {
    this.#current = { work, unlock: await this.#turn.lock(work.turns.signal) };
  }

  /** Returns to the state that a ticket names. The sender has not seen the responses of later steps, so those must leave nothing. */
  async returnTo(ticket: string, { turns }: HeldWork): Promise<void> {
    const index = this.#steps.findIndex((step) => step.ticket === ticket);
    if (index < 0) throw turns.failures.failConflict("lost-hold");

    // In the request's turn, so that its timeout cannot end the hold in the middle of this.
    await turns.inTurn(async () => {
      const forgotten = this.#steps.splice(index + 1);
      for (const step of [...forgotten].reverse()) await this.#forget(step);
      this.#runRollbackCallbacks(forgotten);
    });
    if (this.#isBroken) throw turns.failures.failConflict("lost-hold");
    turns.signal.throwIfAborted();
  }

  /** Gives the current request the hold's branch in a pool, and begins one if there is none. */
  async use(work: HeldWork, scope: BranchScope, pool: LimitedPool): Promise<LocalBranch> {
    let held = this.branches.get(pool);
    if (held) held.beginCall(scope, work.turns);
    else held = await this.#add(scope, work.turns, pool);

    work.branches.push(held);
    return held.local;
  }

  /** Gives a new branch a slot and a connection. It waits for the slot as long as for a connection. */
  async #add(scope: BranchScope, turns: Turns, pool: LimitedPool): Promise<HeldBranch> {
    const branch = new Branch(scope, pool, pool.dialect, true);
    const limit = this.holder.maxHolds ?? pool.slots.defaultLimit;
    if (limit === 0) {
      throw scope.failures.fail(
        "rollback-only",
        "this service cannot hold, because its pool has only one connection; raise the pool's size (max or connectionLimit)",
      );
    }

    await within(scope.poolTimeout, scope.signal, (signal) => pool.slots.take(this, limit, signal)).catch(() => {
      scope.signal.throwIfAborted();
      const cause = `the pool was at its limit of max holds (${limit}); raise maxHolds or the pool's size`;
      throw scope.failures.failConflict("lock-timeout", cause);
    });

    await branch.connect(true).catch((error) => {
      pool.slots.free(this);
      throw error;
    });
    const held = new HeldBranch(branch, turns);
    this.branches.set(pool, held);

    // The driver reports when an agent has ended the session of a lost hold. Its other connections are then free too.
    branch.onRelease = () => {
      pool.slots.free(this);
      if (branch.lost) void this.#turn.run(async () => this.#isBroken && (await this.#rollBack()));
    };
    return held;
  }

  /**
   * Makes the work of the current request a step, and returns its ticket. There is none if there is nothing to hold.
   * The step takes the callbacks out of their array.
   */
  keep(work: HeldWork, callbacks: Callback[]): string | undefined {
    const isEmpty = this.#steps.length + this.branches.size + work.remoteHolds.list.length === 0;
    if (isEmpty) return undefined;
    if (this.#steps.length === MAX_STEPS) {
      throw work.turns.failures.fail(
        "rollback-only",
        `a transaction can call one service at most ${MAX_STEPS} times; use fewer calls`,
      );
    }

    const ticket = `${this.holder.id}.${randomName(16)}`;
    this.#steps.push({ ...work, ticket, callbacks: callbacks.splice(0) });
    this.issued.add(ticket);
    return ticket;
  }

  /** Ends the turn of the current request, and undoes its work unless that was kept. */
  async leave(work: HeldWork): Promise<void> {
    const { failures, signal } = work.turns;
    const wasKept = this.#steps.at(-1)?.turns === work.turns;
    if (!wasKept && !failures.failure) await this.#undo(work, { needsReads: !signal.aborted });

    if (this.#isBroken && !signal.aborted) failures.failConflict("lost-hold");

    const isOver = failures.failure || this.#isBroken || this.#steps.length === 0;
    if (isOver) await Promise.all([this.#rollBack(), work.remoteHolds.drop()]);
    this.#unlock();
  }

  /** Ends the hold, and returns all its work for the current request, which will prepare it. */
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
   * @returns with `needsReads`, the participants whose protected reads have ended, or undefined if they are unknown
   */
  drop({ needsReads = false } = {}): Promise<string[] | undefined> {
    const interrupted = this.#current?.work;
    interrupted?.cancel(interrupted.turns.failures.failConflict("lost-hold"));

    return this.#turn.run(async () => {
      // A branch reports its reads to its latest request, and a remote hold to the step that began it.
      const reporters = [
        ...[...this.branches.values()].map(({ branch }) => branch.scope),
        ...this.#steps.map(({ remoteHolds }) => remoteHolds.sender),
      ];
      const hasEndedEarlier = this.#steps.length === 0;
      await this.#rollBack({ needsReads });

      if (hasEndedEarlier || interrupted || reporters.some(({ failures }) => failures.failure)) return undefined;
      return [...new Set(reporters.flatMap(({ protectedReads = [] }) => [...protectedReads]))];
    });
  }

  #unlock(): void {
    this.#current?.unlock();
    this.#current = undefined;
  }

  /** Undoes the latest step. The branches that it began stay open: its sender may have passed their reads on in a 404. */
  async #forget(work: HeldWork): Promise<void> {
    const undone = work.branches.map((held) => held.branch.limit(0, () => held.forgetCall()));
    await Promise.all([...undone, work.remoteHolds.drop()]);
  }

  /** Undoes a call that has not become a step. The branches and holds that it began end. */
  async #undo(work: HeldWork, { needsReads = false } = {}): Promise<void> {
    const undone = work.branches.map((held) => {
      const { branch } = held;
      const beganWithCall = branch.depth === 1;
      if (beganWithCall) this.branches.delete(branch.pool);
      return branch.limit(0, () => (beganWithCall ? close(branch) : held.forgetCall()));
    });
    await Promise.all([...undone, work.remoteHolds.drop({ needsReads })]);
  }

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
