// The context in which a request travels through promises, timers and callbacks.

import { AsyncLocalStorage } from "node:async_hooks";
import { processWide } from "./globals.js";

/** A request, outside work, or neither. */
type Store = object | "outside" | undefined;

export const storage = processWide("storage", new AsyncLocalStorage<Store>());

export const enter = <T>(store: Store, work: () => T): T => storage.run(store, work);

/** A socket keeps the context in which it was opened, and gives it to every later callback. So open it in here. */
export const withoutContext = <T>(work: () => T): T => storage.run(undefined, work);

/** Returns a function that calls back in the present context, whoever calls it. */
export function bind<A extends unknown[], R>(callback: (...args: A) => R): (...args: A) => R {
  const store = storage.getStore();
  return function (this: unknown, ...args) {
    return storage.run(store, () => callback.apply(this, args));
  };
}

/**
 * Runs work that takes no part in the run: its statements commit by themselves on another connection, also on a strict
 * pool, and its calls have no header.
 *
 * The work cannot see the request's rows before the commit. Start a background job that needs them from `afterCommit`,
 * or from a job queue in the database. Only the queue survives a crash.
 */
export function outside<T>(work: () => T | PromiseLike<T>): Promise<T> {
  return storage.run("outside", async () => await work()); // the query of an ORM starts only when it is awaited
}

/** Reports whether this code runs in `outside`, or in a request without a transaction. Its calls get no header. */
export function isOutside(): boolean {
  return storage.getStore() === "outside";
}
