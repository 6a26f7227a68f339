// The callbacks of afterCommit and afterRollback.

import { AsyncLocalStorage } from "node:async_hooks";
import type { LocalTransaction, Scope } from "../localtx/transaction.js";
import { processWide } from "../support/globals.js";
import { storage } from "../support/storage.js";
import { messageOf } from "../wire/errors.js";
import type { Failures } from "../wire/failures.js";

export type Ending = "commit" | "rollback";

export interface Callback {
  run(): unknown;
  after: Ending;
  /** A local transaction or savepoint around it was rolled back, which no later commit changes. */
  undone?: boolean;
}

export interface ScopedCallback extends Callback {
  /** The local transactions and savepoints that were open when it was registered. */
  scopes: Scope[];
  /** The transactions that it is known to be inside. The others may belong to concurrent tasks. */
  inside: readonly LocalTransaction[];
}

/** One promise for each request of a service whose callbacks have neither run nor been dropped. */
export const pendingCallbacks = processWide("pendingCallbacks", new Set<Promise<void>>());

const ordinaryTransactions = processWide("ordinaryTransactions", new AsyncLocalStorage<OrdinaryTransaction>());

/** Returns the callbacks without those of afterCommit whose local transaction or savepoint was rolled back. */
export function withoutUndone(callbacks: ScopedCallback[], failures: Failures): ScopedCallback[] {
  return callbacks.filter((callback) => {
    const { scopes, inside } = callback;
    const undone = scopes.filter((scope) => scope.undone).map((scope) => scope.transaction);
    if (undone.length === 0) return true;

    // Dropping the callback of another task would lose, say, the mail for work that commits.
    const certainlyUndone = undone.some((transaction) => inside.includes(transaction) && !transaction.overlapped);
    if (!certainlyUndone) {
      failures.forbidSuccess(
        "a local transaction was rolled back, and a callback of afterCommit() or afterRollback() may belong to it or to work that overlapped it; " +
          "add the callback after the local commit, when no local transaction is open",
      );
    }
    callback.undone = true;
    return callback.after === "rollback";
  });
}

/** Runs those that fit the ending, in order. It never rejects. */
export async function runCallbacks(callbacks: Callback[], ending: Ending, owner: string): Promise<void> {
  for (const { run, after, undone } of callbacks) {
    if (after !== (undone ? "rollback" : ending)) continue;

    try {
      await run();
    } catch (error) {
      process.emitWarning(`a callback of ${owner} failed: ${messageOf(error)}`, "ConcordatWarning");
    }
  }
}

/** Makes `waitForCallbacks` wait for callbacks that no code of the application awaits. */
export function trackCallbacks(running: Promise<void>): void {
  pendingCallbacks.add(running);
  void running.finally(() => pendingCallbacks.delete(running));
}

/** A transaction or savepoint of an ORM outside any run. The callbacks inside its function wait for its end. */
export class OrdinaryTransaction {
  readonly callbacks: Callback[] = [];
  /** The transaction around a savepoint. */
  private readonly parent?: OrdinaryTransaction;
  private ended = false;

  constructor(isSavepoint: boolean) {
    if (isSavepoint) this.parent = OrdinaryTransaction.current();
  }

  /** Returns the innermost one that the running code is inside. */
  static current(): OrdinaryTransaction | undefined {
    let transaction = ordinaryTransactions.getStore();
    while (transaction?.ended) transaction = transaction.parent;
    return transaction;
  }

  run<T>(work: () => T): T {
    return ordinaryTransactions.run(this, work);
  }

  /** The ending is undefined after an error of the commit, which may have taken effect. */
  async end(ending?: Ending): Promise<void> {
    this.ended = true;
    if (ending === "commit" && this.parent) this.parent.callbacks.push(...this.callbacks);
    else if (ending) await runCallbacks(this.callbacks, ending, "a local transaction");
  }
}

/** Calls a method of an ORM that commits if the function among its arguments succeeds, and rolls back if that throws. */
export function followTransaction<T>(
  begin: (...args: unknown[]) => Promise<T>,
  args: unknown[],
  isSavepoint: boolean,
): Promise<T> {
  const work = args.find((arg) => typeof arg === "function");
  if (!work || typeof storage.getStore() === "object") return begin(...args);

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
      await transaction.end(hasSucceeded ? undefined : "rollback");
      throw error;
    },
  );
}
