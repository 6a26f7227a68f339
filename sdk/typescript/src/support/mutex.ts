import { race } from "./time.js";

/** Runs asynchronous functions one at a time, in first-in, first-out order. */
export class Mutex {
  #last: Promise<unknown> = Promise.resolve();

  run<T>(work: () => Promise<T>): Promise<T> {
    const result = this.#last.then(work);
    this.#last = result.catch(() => {});
    return result;
  }

  /** Acquires the lock, and returns a function that releases it. Rejects if the signal aborts first. */
  async lock(signal: AbortSignal): Promise<() => void> {
    // Queue a task that stays pending until its `resolve` function is called. That function is the unlock.
    const locked = new Promise<() => void>((grant) => this.run(() => new Promise<void>(grant)));
    try {
      return await race(locked, signal);
    } catch (error) {
      // The task cannot be removed from the queue, so release the lock as soon as it is granted.
      void locked.then((unlock) => unlock());
      throw error;
    }
  }
}
