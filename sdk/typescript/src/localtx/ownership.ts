// Works out which of the application's own ("local") transactions a piece of code belongs to.
//
// A request's local transactions share one connection, so a statement may have to wait for an open transaction to end.
// If that transaction is itself awaiting the statement, waiting would deadlock. The scheduler in overlap.ts uses this
// file to determine whether it is safe to wait.

import { createHook, executionAsyncResource } from "node:async_hooks";
import { setImmediate as nextLoopTurn } from "node:timers/promises";
import type { LocalTransaction } from "./transaction.js";

type Transactions = readonly LocalTransaction[];

/** Tags a promise, timer or other async resource with the transactions that created it, directly or indirectly. */
const ORIGIN = Symbol("concordat.origin");
type Resource = { [ORIGIN]?: Transactions };

/** The transactions whose code is being resumed right now. */
let resumed: Transactions | undefined;

const currentOrigin = () => resumed ?? (executionAsyncResource() as Resource)[ORIGIN];

// Propagates the tag to new async resources. AsyncLocalStorage cannot do this, because the library never calls a local
// transaction's code; it only resolves the promises that the code awaits. The hook slows down all promises, so it is
// enabled only while a request that has used a local transaction is active.
const hookUsers = new Set<Ownership>();
const hook = createHook({
  init(_id, _type, _trigger, resource: Resource) {
    const origin = currentOrigin();
    if (origin) resource[ORIGIN] = origin;
  },
});

/**
 * Determines which local transactions the running code is definitely inside.
 *
 * JavaScript tasks have no identity, and all tasks of a request share one async context. However, Node runs all the
 * promise continuations triggered by one `setImmediate` callback before it starts the next. If a statement's result is
 * delivered in its own immediate, any code that runs before the next immediate must have been awaiting that statement.
 *
 * Once that code awaits something else, such as a timer, the certainty is lost. Only `ancestors` is then available,
 * until the transaction's next statement completes.
 *
 * For example, after `await client.query("BEGIN")`, a `pool.query()` on the next line is known to be inside the
 * client's transaction. With `await fetch(url)` between the two, that transaction is only an ancestor.
 */
export class Ownership {
  /** The transactions that the running code is definitely inside. Empty if there are none, or if it is unknown. */
  known: Transactions = [];
  /**
   * The number of statement results that `resume` is still delivering. The request is not idle until this is zero.
   */
  delivering = 0;
  #closed = false;

  /** The transactions that started the running code, directly or indirectly. They may or may not be awaiting it. */
  get ancestors(): Transactions {
    return currentOrigin() ?? [];
  }

  /** Called when the request ends. Disables the async hook if no other request needs it. */
  close(): void {
    this.#closed = true;
    if (hookUsers.delete(this) && hookUsers.size === 0) hook.disable();
  }

  /** Resolves in its own immediate, so that the awaiting code is known to be inside the given transactions. */
  async resume(transactions: Transactions): Promise<void> {
    if (transactions.length === 0 || this.#closed) return;
    hookUsers.add(this);
    hook.enable();

    // Schedule two consecutive immediates. The first resumes the awaiting code, and the second clears `known` again.
    this.delivering++;
    const start = nextLoopTurn();
    void nextLoopTurn().then(() => {
      this.known = [];
      resumed = undefined;
      this.delivering--;
    });

    await start;
    this.known = transactions;
    resumed = transactions;
  }
}
