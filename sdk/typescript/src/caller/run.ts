// Implements a run: one execution of the caller's transaction function.
//
// In phase one, the function does its work, and every database that it wrote to is prepared. In phase two, the cluster
// decides whether the run commits. After a transient failure such as a deadlock, the run is rolled back and throws
// Retry, which tells the loop in retry.ts to start a new run.

import type { KeyObject } from "node:crypto";
import { subtransactionsWarning } from "../localtx/subtransactions.js";
import { hasCommittedWrite } from "../request/declined.js";
import { Request } from "../request/request.js";
import { enter } from "../support/storage.js";
import { race } from "../support/time.js";
import type { LoggedCall } from "../wire/call-log.js";
import { ConcordatError, named, nameOf, problemOf } from "../wire/errors.js";
import { isLockConflict, SLOW_STATEMENT } from "../wire/failures.js";
import { DEFAULT_TIMEOUT, participantOf, TEST_TIMEOUT } from "../wire/names.js";
import type { Unreported } from "./counts.js";
import type { Limiter, Permit } from "./limiter.js";
import type { LockWaits } from "./lock-timeout.js";
import { errorNameOf, type Failure, failureOf, participantAtFault, type Report } from "./report.js";
import { type Coordinator, type Decision, type Result, Retry, type RunPlan, type Work } from "./transaction.js";

/**
 * The maximum number of retries caused by duplicate calls. If a proxy delivers a call twice, the service tries to open
 * a second branch in the same database, and the run fails with a `second-call` error. A new run may succeed.
 */
const MAX_REPEATED_CALLS = 3;

/** The state shared by all of a client's transactions. */
export interface Shared {
  coordinator: Coordinator;
  limiter: Limiter;
  unreported: Unreported;
  lockWaits: LockWaits;
  /**
   * The names of the transactions that have already triggered the warning about too many PostgreSQL subtransactions.
   */
  warned: Set<string>;
  signingKey?: KeyObject;
}

/** The state that accumulates across the runs of one transaction. */
export interface History {
  /** The cause of the most recent failure. */
  failure: Failure;
  /** How many runs have failed because of a suspected duplicate call. */
  repeatedCalls: number;
  /** The calls made by the latest run. */
  calls: readonly LoggedCall[];
  /** The Unix time at which the first run began. */
  began?: number;
  /** The name of the previous run's error. */
  errorName?: string;
}

/** A run's position in the sequence of retries. Times are in milliseconds. */
interface Attempt {
  permit: Permit;
  timeout: number;
  /** The time since the transaction began. */
  age: number;
  isFirst: boolean;
  mayRetry: boolean;
}

/** Recognizes the exception with which `redirect()` in Next.js leaves a function. Next.js treats it as a success. */
function isNextRedirect(error: unknown): boolean {
  const { digest } = Object(error);
  return typeof digest === "string" && digest.startsWith("NEXT_REDIRECT");
}

/** The error has no `cause`, because `unstable_rethrow` in Next.js would find the redirect there and perform it. */
function redirectAfterWrite(id: string): ConcordatError {
  const message = named(
    "nextjs-redirect",
    "the transaction function called redirect() after a write, which rolled the transaction back; call redirect() " +
      "after the transaction has returned. To roll back on purpose, throw another error, catch it outside, and redirect " +
      "there",
  );
  return new ConcordatError("rollback-only", message, { id });
}

export class Run<T> {
  constructor(
    private readonly client: Shared,
    private readonly work: Work<T>,
    private readonly options: RunPlan,
    private readonly attempt: Attempt,
    private readonly history: History,
  ) {}

  /** Executes the run. Throws a {@link Retry} if it was rolled back and a new run may succeed. */
  async execute(decision: Decision, report: () => Report): Promise<Result & { value: T }> {
    const { options, work } = this;
    const { coordinator, lockWaits, signingKey } = this.client;
    const { timeout, age, mayRetry } = this.attempt;

    const name = options.name || work.name || String(work);
    const { waits, lockWait } = lockWaits.choose({
      name,
      timeout: Math.min(timeout, options.timeout ?? DEFAULT_TIMEOUT),
      age,
      mayRetry,
      followsSlowStatement: this.history.errorName === SLOW_STATEMENT,
    });
    this.history.errorName = undefined;
    this.history.began ??= Date.now();

    const request = new Request({
      id: decision.id,
      run: decision.run,
      timeout: coordinator.role === "test" ? TEST_TIMEOUT : timeout,
      lockWait,
      waits,
      began: this.history.began,
      expires: Math.ceil(Date.now() + timeout),
      role: coordinator.role,
      holdMode: options.hold ? "holding" : "not asked",
      tickets: options.hold ? new Map() : undefined,
      signingKey,
      isolation: options.isolation,
      readWaits: options.readWaits,
      serializable: options.isolation === "serializable",
      // An id chosen by the application is an idempotency key, which works only if the cluster logs the commit. A
      // one-phase commit would bypass that log.
      allowsOnePhase: options.onePhaseCommit && options.id === undefined && coordinator.role === "caller",
    });
    this.history.calls = request.sender.log.calls;

    // Phase one: do the work and prepare it. If this fails, nothing has committed, so a rollback is always safe.
    const value = await this.#prepare(request).catch(async (error: unknown) => {
      let reported = this.#explain(request, error);
      let failure = failureOf(request, error);

      // Give running statements a moment to finish, because interrupting one closes its connection.
      await request.drainBriefly();
      const hidesRollback = isNextRedirect(reported) && (await hasCommittedWrite(request));
      const redirect = hidesRollback ? redirectAfterWrite(request.id) : undefined;
      if (await decision.rollBack(request)) {
        reported = this.#explain(request, error);
        failure = failureOf(request, error);
      }
      if (reported instanceof Retry && isLockConflict(request.failures.conflict)) lockWaits.noteConflict(name, waits);
      this.history.errorName = request.failure?.errorName;
      this.attempt.permit.exhausted = request.failures.exhaustedResource;
      this.history.failure = {
        failure,
        error_name: redirect?.errorName ?? errorNameOf(request, error, failure),
        participant: participantAtFault(request, failure),
      };
      await request.effects.runCallbacks("rollback");
      throw redirect ?? reported;
    });
    this.attempt.permit.exhausted = request.failures.exhaustedResource;

    // Phase two: the cluster decides, unless the run used one-phase commit.
    const result = await this.#commit(decision, request, report).catch(async (error: unknown) => {
      if (this.#meansRollback(error)) await request.effects.runCallbacks("rollback");
      throw error;
    });
    await request.effects.runCallbacks("commit");
    return { ...result, value };
  }

  /**
   * Reports whether an error in phase two proves a rollback. In test mode, commits are not atomic, so some databases
   * may have committed despite the error.
   */
  #meansRollback(error: unknown): boolean {
    if (this.client.coordinator.role === "test") return false;
    if (error instanceof ConcordatError) return error.kind !== "unknown-outcome";

    const wasCancelledBeforeSubmit = this.options.signal?.aborted === true && error === this.options.signal.reason;
    return error instanceof Retry || wasCancelledBeforeSubmit;
  }

  async #commit(decision: Decision, request: Request, report: () => Report): Promise<Result> {
    try {
      return await decision.commit(request, report());
    } catch (thrown) {
      // Classify the error for the diagnostic report.
      const error = thrown instanceof Retry ? thrown.error : thrown;
      const { kind, reason, participant } = Object(error);
      const failure = kind === "conflict" || reason === "CONFLICT" ? "OTHER_CONFLICT" : "CLUSTER_ERROR";
      this.history.failure = request.onePhase
        ? { failure: "UNAVAILABLE", error_name: nameOf(error) }
        : { failure: this.options.signal?.aborted ? "CANCELED" : failure, error_name: nameOf(error), participant };
      throw thrown;
    } finally {
      await request.close();
    }
  }

  /**
   * Calls the function and prepares its work. On a timeout or cancellation, rejects without waiting for the function.
   */
  async #prepare(request: Request): Promise<T> {
    const { options, work } = this;
    const { id, signal } = request;
    const cancel = () => request.cancel(options.signal?.reason);
    options.signal?.addEventListener("abort", cancel);

    try {
      const running = enter(request, async () => await work({ id, signal }));
      const value = await race(running, signal);

      // Wait for statements that the function did not await, check that the work may commit, and prepare it.
      await request.turns.drain();
      await request.endWork();
      await request.prepare();

      const forcesRetry = this.client.coordinator.forceRetry && this.attempt.isFirst && this.attempt.mayRetry;
      if (forcesRetry) throw request.failures.fail("conflict", named("conflict", "test mode forced a retry"));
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
    process.emitWarning(String(warning.and(". This is logged once for each name")), "ConcordatWarning");
  }

  /**
   * Returns the error to throw for a failed run. A failure that the library recorded, such as a deadlock, takes
   * precedence over `error`, because the function may have caught the original error and thrown something else.
   */
  #explain({ failures, sender: { receipts, protectedReads } }: Request, error: unknown): unknown {
    const failure = failures.overriding(error);
    if (!failure) return error;

    const { id, kind, participant } = failure;
    const reported =
      error === failure ? failure : new ConcordatError(kind, problemOf(failure), { id, participant, cause: error });
    if (kind === "conflict") return new Retry(reported);

    // A `second-call` failure means that the run already had a branch in that database. If no response has mentioned
    // such a branch, a proxy probably delivered the same call twice, and a new run may succeed.
    const known = [...[...receipts].map(participantOf), ...protectedReads];
    const repeatedByProxy = kind === "second-call" && !known.includes(participant ?? "");
    return repeatedByProxy && this.history.repeatedCalls++ < MAX_REPEATED_CALLS ? new Retry(reported) : reported;
  }
}
