// The async context that carries the current request across promises, timers and callbacks.

import { AsyncLocalStorage } from "node:async_hooks";
import { processWide } from "./globals.js";

/**
 * The current request, "outside" for work that is explicitly outside a transaction, or undefined for neither.
 * "enclosed" is like "outside", but for outside work that a request has started, and for a request's callbacks. An
 * object with `isOrdinary` is like "outside" too, but for a request whose reads may wait.
 */
type Store = object | "outside" | "enclosed" | undefined;

export const storage = processWide("storage", new AsyncLocalStorage<Store>());

/** True in the code of an ORM that throws if PostgreSQL answers its COMMIT with ROLLBACK. */
export const checksCommit = processWide("checksCommit", new AsyncLocalStorage<boolean>());

/** Reports whether a store is a request in a transaction. */
export const isRequest = (store: Store): store is object => typeof store === "object" && !("isOrdinary" in store);

export const enter = <T>(store: Store, work: () => T): T => storage.run(store, work);

/**
 * Runs `work` with an empty context. Use this to open sockets: a socket captures the context in which it was opened,
 * and would leak it into every later callback.
 */
export const withoutContext = <T>(work: () => T): T => storage.run(undefined, work);

/** Binds a callback to the current context, no matter where it is called from. */
export function bind<A extends unknown[], R>(callback: (...args: A) => R): (...args: A) => R {
  const store = storage.getStore();
  return function (this: unknown, ...args) {
    return storage.run(store, () => callback.apply(this, args));
  };
}

/**
 * Runs `work` outside the current transaction. Its statements commit on their own, on another connection, even if the
 * pool is strict. Its calls carry no transaction header.
 *
 * The work cannot see the transaction's uncommitted writes. If a background job needs those rows, start it from
 * `afterCommit` or use a job queue in the database. Only the job queue survives a crash.
 */
export function outside<T>(work: () => T | PromiseLike<T>): Promise<T> {
  const isInRequest = isRequest(storage.getStore()) || isEnclosed();

  // Await inside the context, because ORM queries are lazy and start only when awaited.
  return storage.run(isInRequest ? "enclosed" : "outside", async () => await work());
}

/**
 * Reports whether the running code is inside `outside()`, or is handling a request without a transaction. Calls made by
 * such code must not carry a transaction header.
 */
export function isOutside(): boolean {
  const store = storage.getStore();
  return store !== undefined && !isRequest(store);
}

export function isEnclosed(): boolean {
  return storage.getStore() === "enclosed";
}
