// Carries the library's async context from the code that enqueues a job to the job. It leaves every other
// AsyncLocalStorage as the queue would, so that the application does not notice the patches.

import { ordinaryTransactions } from "../../request/callback.js";
import { current } from "../../request/context.js";
import type { Request } from "../../request/request.js";
import { storage } from "../../support/storage.js";

export type Method = (this: unknown, ...args: unknown[]) => unknown;

/** The library's part of the async context, at the time when this object was created. */
export class JobContext {
  readonly #store = storage.getStore();
  readonly #ordinaryTransaction = ordinaryTransactions.getStore();

  get request(): Request | undefined {
    return typeof this.#store === "object" ? (this.#store as Request) : undefined;
  }

  /** Whether entering this context would enter or leave a transaction. */
  get crossesTransaction(): boolean {
    return this.request !== current();
  }

  /** Switches to this context for the rest of the running callback, and for the work that it starts. */
  enter(): void {
    if (storage.getStore() !== this.#store) storage.enterWith(this.#store);
    if (ordinaryTransactions.getStore() !== this.#ordinaryTransaction)
      ordinaryTransactions.enterWith(this.#ordinaryTransaction);
  }

  /** Calls a function in this context, and then returns to the previous one. */
  call(work: Method, receiver: unknown, args: unknown[]): unknown {
    const previous = new JobContext();
    this.enter();
    try {
      return Reflect.apply(work, receiver, args);
    } finally {
      previous.enter();
    }
  }
}

/** Binds a job to the current context. Anything but a function is returned as it is, for the queue to deal with. */
export function bindJob<T>(job: T): T {
  if (typeof job !== "function") return job;

  const context = new JobContext();
  return function (this: unknown, ...args: unknown[]) {
    return context.call(job as Method, this, args);
  } as T;
}

/** Replaces a method with the result of `decorate`, if the object has that method. */
export function decorateMethod(object: unknown, name: string, decorate: (original: Method) => Method): void {
  const original = Object(object)[name];
  if (typeof original === "function") Reflect.set(Object(object), name, decorate(original));
}
