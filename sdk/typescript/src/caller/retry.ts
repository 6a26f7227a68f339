// The caller's side of a transaction: running its function, and retrying it.

import { subtransactionsWarning } from "../localtx/subtransactions.js";
import { Request } from "../request/request.js";
import { enter } from "../support/storage.js";
import { duration, race, sleep, within } from "../support/time.js";
import { ConcordatError } from "../wire/errors.js";
import { checkId, DEFAULT_TIMEOUT, MAX_TIMEOUT, participantOf, randomName } from "../wire/names.js";
import { startSpan } from "../wire/trace.js";
import type { LockTimeouts } from "./lock-timeout.js";
import { type Failure, failureOf, type Report } from "./report.js";
import { type Coordinator, type Decision, type Result, Retry, type RunPlan, type Work } from "./transaction.js";

export const DEFAULT_DEADLINE = 30_000;
export const MAX_DEADLINE = 2 ** 31 - 1;
/** The time that the default deadline leaves for the commit of a run that has used its whole timeout, in ms. */
const COMMIT_ALLOWANCE = 5000;
/** How many runs are retried because a proxy may have repeated a call. */
const MAX_REPEATED_CALLS = 3;
const MAX_NAME = 100;

/** What the transactions of one client share. */
interface Shared {
  coordinator: Coordinator;
  lockTimeouts: LockTimeouts;
  /** The names of the transactions whose subtransactions were warned of. */
  warned: Set<string>;
  signingKey?: string;
}

/** One call of `transaction` or `submit`. */
export class Transaction<T> {
  readonly #begun = performance.now();
  readonly #timeout: number;
  readonly #deadline: number;
  readonly #maxRetries: number;
  #retries = 0;
  #repeatedCalls = 0;
  /** The latest run, and the number of runs before it. */
  #latest?: { decision: Decision; retries: number };
  #failure: Failure = {};

  constructor(
    private readonly client: Shared,
    private readonly work: Work<T>,
    private readonly options: RunPlan,
  ) {
    const { id, timeout = DEFAULT_TIMEOUT, maxRetries = Number.POSITIVE_INFINITY } = options;
    const { deadline = Math.max(DEFAULT_DEADLINE, timeout + COMMIT_ALLOWANCE) } = options;
    if (id !== undefined) checkId(id);
    if (!(maxRetries >= 0)) throw new RangeError(`maxRetries must be 0 or more, got ${maxRetries}`);

    this.#timeout = duration("timeout", timeout, MAX_TIMEOUT);
    this.#deadline = duration("deadline", deadline, MAX_DEADLINE);
    this.#maxRetries = maxRetries;
  }

  get #remaining(): number {
    return this.#begun + this.#deadline - performance.now();
  }

  get #mayRetry(): boolean {
    return this.#retries < this.#maxRetries;
  }

  get #report(): Report {
    return {
      name: [...this.options.label].slice(-MAX_NAME).join(""),
      duration: `${((performance.now() - this.#begun) / 1000).toFixed(3)}s`,
      retries: this.#latest?.retries ?? 0,
      ...this.#failure,
    };
  }

  async execute(): Promise<Result & { value: T }> {
    const span = startSpan("concordat.transaction");
    let failed = false;

    try {
      return await span.run(() =>
        within(this.#deadline, this.options.signal, (signal) => this.#runUntilDecided(signal)),
      );
    } catch (error) {
      failed = true;
      await span.run(() => this.#reportRollback(error));
      throw error;
    } finally {
      const { name, retries, failure } = this.#report;
      const id = this.#latest?.decision.id;
      span.end(
        { "concordat.name": name, "concordat.id": id, "concordat.retries": retries, "concordat.failure": failure },
        failed,
      );
    }
  }

  async #reportRollback(error: unknown): Promise<void> {
    const decision = this.#latest?.decision;
    const isOwn = error instanceof ConcordatError && error.id === decision?.id;
    const mayBeLogged = isOwn && ["aborted", "already-committed", "unknown-outcome"].includes(error.kind);
    if (mayBeLogged || this.options.onlyPayloads) return;

    const sent = decision?.report?.(this.#report);
    if (!this.options.signal?.aborted) await sent;
  }

  /** Runs the function until a run has an outcome that another run would not change. */
  async #runUntilDecided(signal: AbortSignal): Promise<Result & { value: T }> {
    let previous: { error: ConcordatError; failure: Failure } | undefined;

    for (;;) {
      try {
        return await this.#run(signal);
      } catch (error) {
        if (error instanceof Retry) {
          previous = { error: error.error, failure: this.#failure };
          await this.#backOff(error.error, signal);
          continue;
        }

        // If the deadline has cut this run short, the one before tells why the time ran out.
        const atDeadline = signal.aborted || this.#remaining < 10; // timers may fire early
        const cutShort = atDeadline && error instanceof ConcordatError && ["timeout", "cluster"].includes(error.kind);
        if (!previous || !cutShort) throw error;

        this.#failure = previous.failure;
        throw previous.error;
      }
    }
  }

  /** Waits before a retry, or throws if none is left. */
  async #backOff(cause: ConcordatError, signal: AbortSignal): Promise<void> {
    if (!this.#mayRetry) {
      const advice = `no retry is left; if the function can safely run again, raise the option maxRetries (${this.#maxRetries})`;
      throw new ConcordatError(cause.kind, `${cause.message}; ${advice}`, cause);
    }

    this.#retries++;
    if (await sleep(Math.random() * Math.min(125 * 2 ** this.#retries, 2000), signal)) return;

    this.options.signal?.throwIfAborted();
    throw cause;
  }

  async #run(signal: AbortSignal): Promise<Result & { value: T }> {
    const { options, work } = this;
    const { coordinator, lockTimeouts, signingKey } = this.client;
    const decision = await coordinator.begin(options, signal);
    options.signal?.throwIfAborted();
    this.#latest = { decision, retries: this.#retries };

    const timeout = Math.max(Math.min(this.#timeout, this.#remaining), 1);
    const lockTimeout = lockTimeouts.choose({
      name: options.name || work.name || String(work),
      timeout,
      age: performance.now() - this.#begun,
      mayRetry: this.#mayRetry,
    });
    const request = new Request({
      id: decision.id,
      run: randomName(15),
      timeout,
      lockTimeout: lockTimeout.ms,
      expires: Math.ceil(Date.now() + timeout),
      role: coordinator.role,
      holdMode: options.hold ? "holding" : "not asked",
      tickets: options.hold ? new Map() : undefined,
      signingKey,
      isolation: options.isolation,
    });

    // Phase one: do the work and prepare it. No Submit has been sent, so a rollback is always safe.
    const value = await this.#prepare(request).catch(async (error: unknown) => {
      const reported = this.#explain(request, error);
      const failure = failureOf(request);
      if (failure === "LOCK_TIMEOUT") lockTimeout.exceeded?.();

      await request.drainBriefly();
      await decision.rollBack(request);
      this.#failure = { failure, participant: request.failure?.participant ?? request.failures.participant };
      await request.effects.runCallbacks("rollback");
      throw reported;
    });

    // Phase two: the cluster decides.
    const result = await this.#commit(decision, request).catch(async (error: unknown) => {
      if (this.#meansRollback(error)) await request.effects.runCallbacks("rollback");
      throw error;
    });
    await request.effects.runCallbacks("commit");
    return { ...result, value };
  }

  /** Reports whether an error of phase two proves that the run cannot commit. In test mode, a part may have. */
  #meansRollback(error: unknown): boolean {
    if (this.client.coordinator.role === "test") return false;
    if (error instanceof ConcordatError) return error.kind !== "unknown-outcome";

    const wasCancelledBeforeSubmit = this.options.signal?.aborted === true && error === this.options.signal.reason;
    return error instanceof Retry || wasCancelledBeforeSubmit;
  }

  async #commit(decision: Decision, request: Request): Promise<Result> {
    try {
      return await decision.commit(request, this.#report);
    } catch (thrown) {
      const { kind, reason, participant } = Object(thrown instanceof Retry ? thrown.error : thrown);
      const failure = kind === "conflict" || reason === "CONFLICT" ? "OTHER_CONFLICT" : "CLUSTER_ERROR";
      this.#failure = { failure: this.options.signal?.aborted ? "CANCELED" : failure, participant };
      throw thrown;
    } finally {
      await request.close();
    }
  }

  /** Calls the function and prepares. After a timeout or a cancellation it does not wait for the function. */
  async #prepare(request: Request): Promise<T> {
    const { options, work } = this;
    const { id, signal } = request;
    const cancel = () => request.cancel(options.signal?.reason);
    options.signal?.addEventListener("abort", cancel);

    try {
      const running = enter(request, async () => await work({ id, signal }));
      const value = await race(running, signal);

      await request.turns.drain();
      await request.endWork();
      await request.prepare();

      const forcesRetry = this.client.coordinator.forceRetry && this.#retries === 0 && this.#mayRetry;
      if (forcesRetry) throw request.failures.fail("conflict", "test mode forces one retry");
      return value;
    } finally {
      options.signal?.removeEventListener("abort", cancel);
      if (request.turns.hasManySubtransactions) this.#warnOfSubtransactions();
    }
  }

  #warnOfSubtransactions(): void {
    const { label } = this.options;
    if (this.client.warned.has(label)) return;
    this.client.warned.add(label);

    const warning = subtransactionsWarning(`the transaction ${label}`);
    process.emitWarning(`${warning}. This is logged once for each name`, "ConcordatWarning");
  }

  /** Returns what to throw for a failed run. Its failure takes precedence, because the function may have hidden it. */
  #explain({ failure, sender: { receipts, protectedReads } }: Request, error: unknown): unknown {
    if (!failure) return error;

    const { id, kind, message, participant } = failure;
    const reported = error === failure ? failure : new ConcordatError(kind, message, { id, participant, cause: error });
    if (kind === "conflict") return new Retry(reported);

    // If the run knows of no first call to that participant, it was probably a proxy's copy of the second.
    const known = [...[...receipts].map(participantOf), ...protectedReads];
    const repeatedByProxy = kind === "second-call" && !known.includes(participant ?? "");
    return repeatedByProxy && this.#repeatedCalls++ < MAX_REPEATED_CALLS ? new Retry(reported) : reported;
  }
}
