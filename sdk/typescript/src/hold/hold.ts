import type { Branch, Source } from "../branch/branch.js";
import { runCallbacks, trackCallbacks } from "../request/callback.js";
import { outside } from "../request/context.js";
import type { Request, ScopedCallback } from "../request/request.js";
import { Mutex } from "../support/mutex.js";
import { within } from "../support/time.js";
import { randomName } from "../wire/names.js";
import type { Holder } from "./holder.js";

const MAX_STEPS = 256;

/** One execution of a call. Its request knows the branches that it has used and the holds that it began. */
interface Step {
  request: Request;
  ticket: string;
  callbacks: ScopedCallback[];
}

/**
 * The branches that a service keeps open between the calls of one run.
 *
 * Each call is a Request of its own, which borrows the branches between `enter` and `leave`. The request with
 * end=prepare takes them over for good, and prepares them like an ordinary request.
 */
export class Hold {
  readonly branches = new Map<Source, Branch>();
  /** All its tickets, also those of steps that were undone. */
  readonly issued = new Set<string>();
  /** Resolves when it has been rolled back or handed over. */
  readonly finished: Promise<void>;

  readonly #steps: Step[] = [];
  readonly #turn = new Mutex();
  readonly #deadline: number;
  #current?: { request: Request; unlock(): void };
  #finish = () => {};

  constructor(
    private readonly holder: Holder,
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
    return [...this.branches.values()].some((branch) => branch.lost);
  }

  /**
   * Waits for the request's turn, and returns to the state that its ticket names. The sender has not seen the responses
   * of later steps, so those must leave nothing. The first call has no ticket.
   */
  async enter(request: Request, ticket?: string): Promise<void> {
    this.#current = { request, unlock: await this.#turn.lock(request.signal) };
    request.hold = this;
    if (ticket === undefined) return;

    const index = this.#steps.findIndex((step) => step.ticket === ticket);
    if (index < 0) throw request.failConflict("lost-hold");

    // In the request's turn, so that its timeout cannot end the hold in the middle of this.
    await request.inTurn(async () => {
      const forgotten = this.#steps.splice(index + 1);
      for (const step of [...forgotten].reverse()) await this.#forget(step.request);
      this.#runRollbackCallbacks(forgotten);
    });
    if (this.#isBroken) throw request.failConflict("lost-hold");
    request.signal.throwIfAborted();
  }

  /** Gives a new branch a slot and a connection. It waits for the slot as long as for a connection. */
  async add(branch: Branch): Promise<void> {
    const { request, source } = branch;
    const limit = this.holder.maxHolds ?? source.slots.defaultLimit;
    if (limit === 0) {
      throw request.fail(
        "rollback-only",
        "this service cannot hold, because its pool has only one connection; raise the pool's size (max or connectionLimit)",
      );
    }

    await within(request.poolTimeout, request.signal, (signal) => source.slots.take(this, limit, signal)).catch(() => {
      request.signal.throwIfAborted();
      const cause = `other transactions hold ${limit} connections, which is the limit max holds; raise maxHolds or the pool's size`;
      throw request.failConflict("lock-timeout", cause);
    });

    await branch.connect(true).catch((error) => {
      source.slots.free(this);
      throw error;
    });
    this.branches.set(source, branch);

    // The driver reports when an agent has ended the session of a lost hold. Its other connections are then free too.
    branch.onRelease = () => {
      source.slots.free(this);
      if (branch.lost) void this.#turn.run(async () => this.#isBroken && (await this.#rollBack()));
    };
  }

  /**
   * Makes the work of the current request a step, and returns its ticket. There is none if there is nothing to hold.
   * The step takes the callbacks out of their array.
   */
  keep(request: Request, callbacks: ScopedCallback[]): string | undefined {
    const isEmpty = this.#steps.length + this.branches.size + request.remoteHolds.length === 0;
    if (isEmpty) return undefined;
    if (this.#steps.length === MAX_STEPS) {
      throw request.fail("rollback-only", `a transaction can call one service ${MAX_STEPS} times; use fewer calls`);
    }

    const ticket = `${this.holder.id}.${randomName(16)}`;
    this.#steps.push({ request, ticket, callbacks: callbacks.splice(0) });
    this.issued.add(ticket);
    return ticket;
  }

  /** Ends the turn of the current request, and undoes its work unless that was kept. */
  async leave(request: Request): Promise<void> {
    const wasKept = this.#steps.at(-1)?.request === request;
    if (!wasKept && !request.failure) await this.#undo(request, { needsReads: !request.signal.aborted });

    if (this.#isBroken && !request.signal.aborted) request.failConflict("lost-hold");

    const isOver = request.failure || this.#isBroken || this.#steps.length === 0;
    if (isOver) await Promise.all([this.#rollBack(), request.dropRemoteHolds()]);
    this.#unlock();
  }

  /** Ends the hold, and gives all its work to the current request, which will prepare it. */
  handOver(request: Request): void {
    for (const [source, branch] of this.branches) {
      branch.passTo(request);
      request.branches.set(source, branch);
    }
    for (const step of this.#steps.splice(0)) {
      request.callbacks.push(...step.callbacks);
      request.remoteHolds.push(...step.request.remoteHolds);
    }

    request.hold = undefined;
    this.branches.clear();
    this.#finish();
    this.#unlock();
  }

  /**
   * Interrupts the current call, and rolls everything back.
   *
   * @returns with `needsReads`, the participants whose protected reads have ended, or undefined if they are unknown
   */
  drop({ needsReads = false } = {}): Promise<string[] | undefined> {
    const interrupted = this.#current?.request;
    interrupted?.cancel(interrupted.failConflict("lost-hold"));

    return this.#turn.run(async () => {
      // A branch reports its reads to its latest request, and a remote hold to the step that began it.
      const requests = [...this.branches.values(), ...this.#steps].map(({ request }) => request);
      const hasEndedEarlier = this.#steps.length === 0;
      await this.#rollBack({ needsReads });

      if (hasEndedEarlier || interrupted || requests.some(({ failure }) => failure)) return undefined;
      return [...new Set(requests.flatMap(({ protectedReads }) => [...protectedReads]))];
    });
  }

  #unlock(): void {
    this.#current?.unlock();
    this.#current = undefined;
  }

  /** Undoes the latest step. The branches that it began stay open: its sender may have passed their reads on in a 404. */
  async #forget(request: Request): Promise<void> {
    const undone = [...request.branches.values()].map((branch) => branch.limit(0, () => branch.forgetCall()));
    await Promise.all([...undone, request.dropRemoteHolds()]);
  }

  /** Undoes a call that has not become a step. The branches and holds that it began end. */
  async #undo(request: Request, { needsReads = false } = {}): Promise<void> {
    const undone = [...request.branches.values()].map((branch) => {
      const beganWithCall = branch.depth === 1;
      if (beganWithCall) this.branches.delete(branch.source);
      return branch.limit(0, () => (beganWithCall ? branch.close() : branch.forgetCall()));
    });
    await Promise.all([...undone, request.dropRemoteHolds({ needsReads })]);
  }

  async #rollBack({ needsReads = false } = {}): Promise<void> {
    const closed = [...this.branches.values()].map((branch) => outside(() => branch.limit(0, () => branch.close())));
    const steps = this.#steps.splice(0);
    const dropped = steps.map((step) => step.request.dropRemoteHolds({ needsReads }));
    this.branches.clear();

    await Promise.all([...closed, ...dropped]);
    this.#runRollbackCallbacks(steps);
    this.#finish();
  }

  #runRollbackCallbacks(undone: Step[]): void {
    const callbacks = undone.flatMap((step) => step.callbacks);
    if (callbacks.length > 0) trackCallbacks(runCallbacks(callbacks, "rollback", `run ${this.run}`));
  }
}
