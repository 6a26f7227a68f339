import { createHook, executionAsyncResource } from "node:async_hooks";
import { setImmediate as nextLoopTurn } from "node:timers/promises";
import type { LocalTransaction } from "./transaction.js";

type Transactions = readonly LocalTransaction[];

/** The transactions in which a promise, timer or other asynchronous resource was created, also indirectly. */
const ORIGIN = Symbol("concordat.origin");
type Resource = { [ORIGIN]?: Transactions };

/** The transactions whose code is being resumed right now. */
let resumed: Transactions | undefined;

const currentOrigin = () => resumed ?? (executionAsyncResource() as Resource)[ORIGIN];

// An AsyncLocalStorage cannot do this, because the library does not call the code of a transaction; it only answers it.
// The hook slows down all promises, so it is enabled only during requests that have had a local transaction.
const hookUsers = new Set<Ownership>();
const hook = createHook({
  init(_id, _type, _trigger, resource: Resource) {
    const origin = currentOrigin();
    if (origin) resource[ORIGIN] = origin;
  },
});

/**
 * Tells which local transactions the running code is certainly inside.
 *
 * JavaScript's tasks have no identity, and those of one request share its context. But Node runs everything that an
 * immediate has resumed before the next immediate. So if a statement's result is delivered in an immediate of its own,
 * the code that runs until the next one has awaited that statement. After any other wait, such as for a timer, only
 * `ancestors` is known until the transaction's next statement.
 */
export class Ownership {
  /** Empty if the running code is outside all transactions, or if that is unknown. */
  known: Transactions = [];
  /** The number of results that are about to be delivered. */
  delivering = 0;
  #closed = false;

  /** The running code is inside these transactions, or belongs to a task that they have started and do not await. */
  get ancestors(): Transactions {
    return currentOrigin() ?? [];
  }

  close(): void {
    this.#closed = true;
    if (hookUsers.delete(this) && hookUsers.size === 0) hook.disable();
  }

  /** Resolves so that whatever awaits it is known to be inside these transactions. */
  async resume(transactions: Transactions): Promise<void> {
    if (transactions.length === 0 || this.#closed) return;
    hookUsers.add(this);
    hook.enable();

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
