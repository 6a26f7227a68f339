// Helpers for timeouts and cancellation, built on AbortSignal. A signal is expensive to create, so prefer `race` to
// `within` if the work cannot be cancelled anyway.

import { setTimeout as delay } from "node:timers/promises";

/** Resolves to true after `ms` milliseconds, or to false if the signal aborts first. */
export function sleep(ms: number, signal: AbortSignal): Promise<boolean> {
  return delay(ms, true, { signal }).catch(() => false);
}

const timedOut = (ms: number) => new DOMException(`${ms} ms have passed`, "TimeoutError");

/** Settles when `promise` does, but rejects as soon as the signal aborts or `ms` milliseconds have passed. */
export function race<T>(promise: Promise<T>, signal: AbortSignal | undefined, ms?: number): Promise<T> {
  return new Promise((resolve, reject) => {
    const settle = <V>(how: (value: V) => void, value: V) => {
      clearTimeout(timer);
      signal?.removeEventListener("abort", abort);
      how(value);
    };
    const abort = () => settle(reject, signal?.reason);
    const timer = ms === undefined ? undefined : setTimeout(() => settle(reject, timedOut(ms)), ms);

    signal?.addEventListener("abort", abort);
    if (signal?.aborted) abort();
    promise.then(
      (value) => settle(resolve, value),
      (error) => settle(reject, error),
    );
  });
}

/** Calls `work` with a signal that aborts after `ms` milliseconds, or when `parent` aborts. */
export async function within<T>(
  ms: number,
  parent: AbortSignal | undefined,
  work: (signal: AbortSignal) => Promise<T>,
): Promise<T> {
  const controller = new AbortController();
  const abort = () => controller.abort(parent?.reason);
  const timer = setTimeout(() => controller.abort(timedOut(ms)), ms);
  if (parent?.aborted) abort();
  parent?.addEventListener("abort", abort);
  try {
    return await work(controller.signal);
  } finally {
    clearTimeout(timer);
    parent?.removeEventListener("abort", abort);
  }
}

/** Validates a duration option, which must be between 1 and `most` milliseconds. */
export function duration(name: string, ms: number, most: number): number {
  if (!(ms >= 1 && ms <= most)) throw new RangeError(`${name} must be 1 to ${most} ms, got ${ms}`);
  return ms;
}
