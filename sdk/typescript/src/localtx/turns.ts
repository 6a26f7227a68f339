// A request may start several statements at once, for example with Promise.all, but it has only one connection per
// database. Each statement may also need savepoint commands around it, which must not interleave with other work. A
// per-request mutex therefore makes the operations take turns.

import { setImmediate as nextLoopTurn } from "node:timers/promises";
import { Mutex } from "../support/mutex.js";
import { withoutContext } from "../support/storage.js";
import { race } from "../support/time.js";
import { ConcordatError, JOB_ADVICE, named } from "../wire/errors.js";
import type { Failures } from "../wire/failures.js";
import { Ownership } from "./ownership.js";
import type { Scope } from "./transaction.js";

/**
 * Coordinates one request's work across all its connections. Database operations take turns through `inTurn`, and this
 * class tracks what is in progress and whether new work may start.
 */
export class Turns {
  /** Determines which local transactions the running code is inside. */
  readonly ownership = new Ownership();
  /**
   * One set of sessions per branch. A session represents a connection that the application has checked out. Its `scope`
   * is set while a local transaction is open on that connection.
   */
  readonly sessionsOfBranches: ReadonlySet<{ readonly scope?: Scope }>[] = [];
  /** Whether the request has stopped accepting statements and calls. */
  ended = false;
  /** Whether the application attempted a statement or a call after the request had ended. */
  wasUsedTooLate = false;
  /**
   * Whether a branch has enough subtransactions (savepoints with writes) to slow PostgreSQL down. If so, a warning is
   * logged.
   */
  hasManySubtransactions = false;
  /** The number of calls in progress. */
  calls = 0;
  /**
   * A counter that increases whenever a statement or a call completes. While a statement waits for another local
   * transaction, the scheduler watches this counter to tell whether the request is still making progress.
   */
  progress = 0;

  readonly #mutex = new Mutex();
  /** The application's database operations that are still in progress. */
  readonly #operations = new Set<Promise<unknown>>();

  /** `id` is the transaction id. `signal` aborts when the request times out or is cancelled. */
  constructor(
    private readonly id: string,
    readonly signal: AbortSignal,
    readonly failures: Failures,
  ) {}

  /** Whether a statement or a call is in progress. */
  get isBusy(): boolean {
    return this.calls + this.#operations.size > 0;
  }

  /** The innermost scope (nesting level) of each open local transaction. */
  get openScopes(): Scope[] {
    const scopes: Scope[] = [];
    for (const sessions of this.sessionsOfBranches) {
      for (const { scope } of sessions) if (scope) scopes.push(scope);
    }
    return scopes;
  }

  /** Throws if the run has failed or the request has ended. */
  check(): void {
    this.failures.refuseLaterWork();
    if (this.ended) throw this.tooLate();
  }

  /** Returns the error for a statement or call that is attempted after the request has ended. */
  tooLate(): ConcordatError {
    this.wasUsedTooLate = true;
    const message = named(
      "request-ended",
      `the request in transaction ${this.id} has ended; await its work before the response starts or the function ` +
        `returns. ${JOB_ADVICE}`,
    );
    this.failures.survey?.note("refusal", message);
    return new ConcordatError("no-transaction", message, { id: this.id, cause: this.signal.reason });
  }

  /**
   * Runs `work` with exclusive access to the request's connections, after all previously queued work.
   *
   * The work runs with an empty async context. The library patches the driver to detect application statements that
   * bypass the transaction, and in the request's context that check would also flag the library's own statements.
   */
  inTurn<T>(work: () => Promise<T>): Promise<T> {
    return this.#mutex.run(() => withoutContext(work));
  }

  /** Records a database operation as in progress, so that `drain` waits for it before the request ends. */
  track<T>(operation: Promise<T>): Promise<T> {
    this.#operations.add(operation);
    return operation.finally(() => this.#operations.delete(operation));
  }

  /**
   * Waits for operations that the application started but did not await, such as inserting an audit row. They are part
   * of the request too. After each one, this method waits for an extra event loop iteration, because an ORM needs
   * several ticks to issue its next statement.
   */
  async drain(signal = this.signal): Promise<void> {
    do {
      if (this.#operations.size > 0) await race(Promise.allSettled(this.#operations), signal).catch(() => {});
      await nextLoopTurn();
    } while (this.#operations.size > 0 && !signal.aborted && !this.failures.failure);
  }
}
