import { setImmediate as nextLoopTurn } from "node:timers/promises";
import { Mutex } from "../support/mutex.js";
import { withoutContext } from "../support/storage.js";
import { race } from "../support/time.js";
import { ConcordatError, JOB_ADVICE } from "../wire/errors.js";
import type { Failures } from "../wire/failures.js";
import { Ownership } from "./ownership.js";
import type { Scope } from "./transaction.js";

/** The work of one request on all its connections: whose turn it is, what is in progress, and whether more may begin. */
export class Turns {
  readonly ownership = new Ownership();
  /** For each branch, the connections that the application holds. */
  readonly sessionsOfBranches: ReadonlySet<{ readonly scope?: Scope }>[] = [];
  /** The request accepts no more statements or calls. */
  ended = false;
  wasUsedTooLate = false;
  /** One of its branches has filled the database's cache of subtransactions. */
  hasManySubtransactions = false;
  /** The number of calls in progress. */
  calls = 0;
  /** Grows whenever a statement or a call ends. */
  progress = 0;

  readonly #turn = new Mutex();
  /** The application's database operations that have begun and not ended. */
  readonly #operations = new Set<Promise<unknown>>();

  /** The id is that of the transaction. The signal aborts when the request times out or is cancelled. */
  constructor(
    private readonly id: string,
    readonly signal: AbortSignal,
    readonly failures: Failures,
  ) {}

  /** A statement or a call is in progress. */
  get isBusy(): boolean {
    return this.calls + this.#operations.size > 0;
  }

  /** The innermost scope of each open local transaction. The running code may be inside any of them. */
  get openScopes(): Scope[] {
    const scopes: Scope[] = [];
    for (const sessions of this.sessionsOfBranches) {
      for (const { scope } of sessions) if (scope) scopes.push(scope);
    }
    return scopes;
  }

  /** Throws unless work that has begun may go on. */
  check(): void {
    this.failures.refuseLaterWork();
    if (this.ended) throw this.tooLate();
  }

  /** Returns the error for work that comes after the end of the request. */
  tooLate(): ConcordatError {
    this.wasUsedTooLate = true;
    const message = `the request of transaction ${this.id} has ended; await its work before the response starts or the function returns. ${JOB_ADVICE}`;
    return new ConcordatError("no-transaction", message, { id: this.id, cause: this.signal.reason });
  }

  /** Calls work when all earlier work on the request's connections has ended. */
  inTurn<T>(work: () => Promise<T>): Promise<T> {
    return this.#turn.run(() => withoutContext(work));
  }

  /** Makes the end of the request wait for a database operation. */
  track<T>(operation: Promise<T>): Promise<T> {
    this.#operations.add(operation);
    return operation.finally(() => this.#operations.delete(operation));
  }

  /**
   * Waits for operations that the application has not awaited, such as the insert of an audit row. They belong to the
   * request like any other. An ORM needs several ticks to get from one statement to the next.
   */
  async drain(signal = this.signal): Promise<void> {
    do {
      if (this.#operations.size > 0) await race(Promise.allSettled(this.#operations), signal).catch(() => {});
      await nextLoopTurn();
    } while (this.#operations.size > 0 && !signal.aborted && !this.failures.failure);
  }
}
