// Stores and runs the callbacks registered with afterCommit and afterRollback.
//
// A callback normally waits for the outcome of the distributed transaction. However, it may be registered inside one of
// the application's own ("local") transactions. If that local transaction rolls back, the callback is treated as if the
// whole distributed transaction had rolled back. When no distributed transaction is active, callbacks wait for the
// ORM's ordinary transaction instead.

import { AsyncLocalStorage } from "node:async_hooks";
import type { LocalTransaction, Scope } from "../localtx/transaction.js";
import { processWide } from "../support/globals.js";
import { isRequest, storage } from "../support/storage.js";
import { messageOf, named, namedText } from "../wire/errors.js";
import type { Failures } from "../wire/failures.js";

export type Ending = "commit" | "rollback";

export interface Callback {
  run(): unknown;
  after: Ending;
  /** An enclosing local transaction or savepoint rolled back, so treat the outcome as a rollback. */
  undone?: boolean;
}

export interface ScopedCallback extends Callback {
  /** The local transactions and savepoints that were open when the callback was registered. */
  scopes: Scope[];
  /**
   * The local transactions that are known to enclose the code that registered the callback. `scopes` may include
   * others, because a concurrent task of the same request can have a transaction open too.
   */
  inside: readonly LocalTransaction[];
}

/** One promise for each service request whose callbacks are still waiting or running. */
export const pendingCallbacks = processWide("pendingCallbacks", new Set<Promise<void>>());

export const ordinaryTransactions = processWide(
  "ordinaryTransactions",
  new AsyncLocalStorage<OrdinaryTransaction | undefined>(),
);

/** Filters out the afterCommit callbacks whose local transaction or savepoint was rolled back. */
export function withoutUndone(callbacks: ScopedCallback[], failures: Failures): ScopedCallback[] {
  return callbacks.filter((callback) => {
    const { scopes, inside } = callback;
    const undone = scopes.filter((scope) => scope.undone).map((scope) => scope.transaction);
    if (undone.length === 0) return true;

    // Suppose that two tasks run under Promise.all. While task A has a local transaction open, a callback is registered
    // to send an email, and A then rolls back. If A registered the callback, the email must not be sent, because it
    // would announce work that was undone. If task B registered it, the email must be sent when the run commits. The
    // request must therefore fail if the library cannot tell which task it was.
    const certainlyUndone = undone.some((transaction) => inside.includes(transaction) && !transaction.overlapped);
    if (!certainlyUndone) {
      failures.forbidSuccess(
        named(
          "transactions-overlap",
          "a local transaction was rolled back, and an afterCommit() or afterRollback() callback may belong to it or " +
            "to work that overlapped it; add the callback after the local commit, when no local transaction is " +
            "open",
        ),
      );
    }
    callback.undone = true;
    return callback.after === "rollback";
  });
}

/** Runs the callbacks that match the outcome, in registration order. Never rejects. */
export async function runCallbacks(callbacks: Callback[], ending: Ending, owner: string): Promise<void> {
  for (const { run, after, undone } of callbacks) {
    if (after !== (undone ? "rollback" : ending)) continue;

    try {
      await run();
    } catch (error) {
      process.emitWarning(
        namedText("callback-failed", `a callback of ${owner} failed: ${messageOf(error)}`),
        "ConcordatWarning",
      );
    }
  }
}

/** Tracks a promise for callbacks that run in the background, so that `waitForCallbacks` can wait for it. */
export function trackCallbacks(running: Promise<void>): void {
  pendingCallbacks.add(running);
  void running.finally(() => pendingCallbacks.delete(running));
}

/** An ORM transaction or savepoint outside any run. Callbacks registered inside it are deferred until it ends. */
export class OrdinaryTransaction {
  readonly callbacks: Callback[] = [];
  /** For a savepoint, the enclosing transaction. */
  private readonly parent?: OrdinaryTransaction;
  private ended = false;

  constructor(isSavepoint: boolean) {
    if (isSavepoint) this.parent = OrdinaryTransaction.current();
  }

  /** Returns the innermost open transaction that encloses the running code. */
  static current(): OrdinaryTransaction | undefined {
    let transaction = ordinaryTransactions.getStore();
    while (transaction?.ended) transaction = transaction.parent;
    return transaction;
  }

  run<T>(work: () => T): T {
    return ordinaryTransactions.run(this, work);
  }

  /** Ends the transaction. `ending` is undefined if the outcome is unknown because the commit threw. */
  async end(ending?: Ending): Promise<void> {
    this.ended = true;
    if (ending === "commit" && this.parent) this.parent.callbacks.push(...this.callbacks);
    else if (ending) await runCallbacks(this.callbacks, ending, "a local transaction");
  }
}

/**
 * Calls an ORM's transaction method, and defers callbacks registered inside it until the transaction ends. The method
 * must take a function among its arguments, commit if that function succeeds, and roll back if it throws.
 */
export function followTransaction<T>(
  begin: (...args: unknown[]) => Promise<T>,
  args: unknown[],
  isSavepoint: boolean,
): Promise<T> {
  const work = args.find((arg) => typeof arg === "function");

  // Inside a distributed transaction, the store contains the request object, which tracks callbacks itself.
  if (!work || isRequest(storage.getStore())) return begin(...args);

  const transaction = new OrdinaryTransaction(isSavepoint);
  let hasSucceeded = false;
  const followed = async (handle: unknown) => {
    const result = await transaction.run(async () => await work(handle));
    hasSucceeded = true;
    return result;
  };

  return begin(...args.map((arg) => (arg === work ? followed : arg))).then(
    async (result) => {
      await transaction.end("commit");
      return result;
    },
    async (error) => {
      // If the function succeeded, the error came from the commit, and the outcome is unknown.
      await transaction.end(hasSucceeded ? undefined : "rollback");
      throw error;
    },
  );
}
