// Retries the caller's transaction function after a conflict, until there is a final outcome or no retries are left.
//
// Each execution of the function is called a run, and run.ts carries it out. This file manages what the runs have in
// common: the overall deadline, the backoff, the tracing span, and the diagnostic report after a rollback.

import { duration, sleep, within } from "../support/time.js";
import { ConcordatError, problemOf } from "../wire/errors.js";
import { checkId, DEBUG_ALLOWANCE, DEFAULT_TIMEOUT, MAX_TIMEOUT } from "../wire/names.js";
import { startSpan } from "../wire/trace.js";
import { type Permit, SUBMITTED } from "./limiter.js";
import { type Failure, formatDuration, type Report, SLOW, shortName, withCalls } from "./report.js";
import { type History, Run, type Shared } from "./run.js";
import { type Decision, type Result, Retry, type RunPlan, type Work } from "./transaction.js";

export const DEFAULT_DEADLINE = 30_000;
/** The longest delay that setTimeout supports, in milliseconds. */
export const MAX_DEADLINE = 2 ** 31 - 1;
/** The default deadline leaves at least this many milliseconds for the commit, in addition to the run's timeout. */
const COMMIT_ALLOWANCE = 5000;

function defaultDeadline(timeout: number): number {
  return Math.max(DEFAULT_DEADLINE, timeout + COMMIT_ALLOWANCE);
}

/** One invocation of `Client.transaction` or `Client.submit`, including all its retries. */
export class Transaction<T> {
  readonly #begun = performance.now();
  readonly #timeout: number;
  readonly #deadline: number;
  readonly #maxRetries: number;
  /** Whether the transaction waits through an outage of the cluster. */
  readonly #outwaits: boolean;
  #retries = 0;
  /** The latest run. `decision` commits it or rolls it back, and `retries` is the number of earlier runs. */
  #latest?: { decision: Decision; retries: number; begun: number };
  /** The time until the first run began. */
  #waited?: number;
  readonly #history: History = { failure: {}, repeatedCalls: 0, calls: [] };

  constructor(
    private readonly client: Shared,
    private readonly work: Work<T>,
    private readonly options: RunPlan,
  ) {
    // A transaction that has only payloads repeats none of the application's code, so its retries need no consent.
    const { id, timeout = DEFAULT_TIMEOUT, maxRetries = options.onlyPayloads ? Number.POSITIVE_INFINITY : 0 } = options;
    const { deadline = defaultDeadline(timeout) } = options;
    if (id !== undefined) checkId(id);
    if (!(maxRetries >= 0)) throw new RangeError(`maxRetries must be at least 0, got ${maxRetries}`);

    const allowance = options.onlyPayloads ? 0 : DEBUG_ALLOWANCE;
    this.#timeout = duration("timeout", timeout, MAX_TIMEOUT) + allowance;
    this.#deadline = Math.min(duration("deadline", deadline, MAX_DEADLINE) + allowance, MAX_DEADLINE);
    this.#maxRetries = maxRetries;
    this.#outwaits = deadline > defaultDeadline(timeout);
  }

  get #remaining(): number {
    return this.#begun + this.#deadline - performance.now();
  }

  get #mayRetry(): boolean {
    return this.#retries < this.#maxRetries;
  }

  get #report(): Report {
    return {
      name: shortName(this.options.label),
      duration: formatDuration(performance.now() - this.#begun),
      retries: this.#latest?.retries ?? 0,
      ...this.#history.failure,
    };
  }

  get #reportWithCalls(): Report {
    const now = performance.now();
    return withCalls(this.#report, this.#history.calls, this.#waited ?? 0, now - (this.#latest?.begun ?? now));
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

  /**
   * Tells the cluster why the transaction rolled back. The report is skipped if the transaction's outcome may already
   * be in the cluster's log.
   */
  async #reportRollback(error: unknown): Promise<void> {
    const decision = this.#latest?.decision;

    // An error with a different id says nothing about this transaction's outcome. It may come from a separate
    // transaction that the function started.
    const isOwn = error instanceof ConcordatError && error.id === decision?.id;
    const mayBeLogged = isOwn && ["aborted", "already-committed", "unknown-outcome"].includes(error.kind);
    if (mayBeLogged || this.options.onlyPayloads) return;

    const sent = decision?.report?.(this.#reportWithCalls);
    if (!this.options.signal?.aborted) await sent;
  }

  /** Runs the function until it commits, or fails in a way that cannot be retried. */
  async #runUntilDecided(signal: AbortSignal): Promise<Result & { value: T }> {
    let previous: { error: ConcordatError; failure: Failure } | undefined;

    for (;;) {
      try {
        return await this.#run(signal, await this.#admit(signal, previous?.error));
      } catch (error) {
        if (error instanceof Retry) {
          previous = { error: error.error, failure: this.#history.failure };
          await this.#backOff(error.error, signal);
          continue;
        }

        // If the deadline cut this run short, the previous run's error better explains why the time ran out.
        const atDeadline = signal.aborted || this.#remaining < 10; // timers may fire early
        const cutShort = atDeadline && error instanceof ConcordatError && ["timeout", "cluster"].includes(error.kind);
        if (!previous || !cutShort) throw error;

        this.#history.failure = previous.failure;
        throw previous.error;
      }
    }
  }

  /** Waits before a retry, or throws if no retries are left. */
  async #backOff(cause: ConcordatError, signal: AbortSignal): Promise<void> {
    if (!this.#mayRetry) {
      if (cause.kind === "second-call") throw cause; // more retries rarely help, and the error has its own advice

      const advice =
        `no retries are left; if the function can safely run again, raise the maxRetries option (${this.#maxRetries}). ` +
        "A retry repeats the side effects of the function and of the handlers that it calls";
      throw new ConcordatError(cause.kind, problemOf(cause).and(`; ${advice}`), cause);
    }

    this.#retries++;

    // Test mode's `forceRetry` option causes one retry. Skip the backoff and its deadline check for that retry, because
    // the test may have been paused in a debugger.
    if (this.client.coordinator.role === "test" && this.#retries === 1) return;
    if (await sleep(Math.random() * Math.min(125 * 2 ** this.#retries, 2000), signal)) return;

    this.options.signal?.throwIfAborted();
    throw cause;
  }

  /** The timeout of a run that begins now. */
  get #runTimeout(): number {
    return Math.max(Math.min(this.#timeout, this.#remaining), 1);
  }

  /**
   * How long a run may wait for its permit. A first run gives up early, which bounds the backlog after a spike, unless
   * the application has allowed more time than usual. A retry has already been accepted, so it waits until only half of
   * its timeout is left.
   */
  get #maxWait(): number {
    const halfOfRun = this.#runTimeout / 2;
    if (this.#retries > 0) return this.#remaining - halfOfRun;
    return halfOfRun + Math.max(this.#remaining - defaultDeadline(this.#timeout), 0);
  }

  /** Waits until the cluster has a leader and the concurrency limit allows another run. */
  async #admit(signal: AbortSignal, lastError?: ConcordatError): Promise<Permit> {
    const { client, options } = this;
    const arrived = performance.now();
    await client.coordinator.cluster?.ready(signal, options.id, this.#outwaits);

    const name = options.onlyPayloads ? SUBMITTED : options.label;
    try {
      return await client.limiter.acquire(name, {
        id: options.id,
        leaderWait: performance.now() - arrived,
        maxWait: this.#maxWait,
        signal: options.signal,
      });
    } catch (error) {
      if (options.signal?.aborted) throw error;
      if (!lastError) {
        client.unreported.rejections.add(options.name || name);
        throw error;
      }

      // The function has already run, so this is not a rejection.
      const problem = problemOf(lastError).and("; it was not retried, because its concurrency limit was reached");
      throw new ConcordatError(lastError.kind, problem, lastError);
    }
  }

  /** Executes one run, and releases its permit. */
  async #run(signal: AbortSignal, permit: Permit): Promise<Result & { value: T }> {
    const { client, options, work } = this;
    try {
      const decision = await client.coordinator.begin(options, signal, this.#outwaits);
      options.signal?.throwIfAborted();
      this.#latest = { decision, retries: this.#retries, begun: performance.now() };

      const age = this.#latest.begun - this.#begun;
      this.#waited ??= age;
      const attempt = {
        permit,
        timeout: this.#runTimeout,
        age,
        isFirst: this.#retries === 0,
        mayRetry: this.#mayRetry,
      };
      const report = () => (performance.now() - this.#begun >= SLOW ? this.#reportWithCalls : this.#report);
      const result = await new Run(client, work, options, attempt, this.#history).execute(decision, report);
      permit.committed = true;
      return result;
    } finally {
      const { cluster } = client.coordinator;
      if (cluster && cluster.overloadedAt > permit.grantedAt)
        permit.exhausted ??= "the cluster reached one of its quotas";
      client.limiter.release(permit);
    }
  }
}
