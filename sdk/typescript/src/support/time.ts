// Helpers for timeouts and cancellation, built on AbortSignal.

import { setTimeout as delay } from "node:timers/promises";

/** Resolves to true after `ms` milliseconds, or to false if the signal aborts first. */
export function sleep(ms: number, signal: AbortSignal): Promise<boolean> {
  return delay(ms, true, { signal }).catch(() => false);
}

/** Resolves or rejects when `promise` does, but rejects as soon as the signal aborts. */
export function race<T>(promise: Promise<T>, signal: AbortSignal): Promise<T> {
  return new Promise((resolve, reject) => {
    const abort = () => reject(signal.reason);
    if (signal.aborted) abort();
    signal.addEventListener("abort", abort);
    promise.then(resolve, reject).finally(() => signal.removeEventListener("abort", abort));
  });
}

/** Calls `work` with a signal that aborts after `ms` milliseconds, or when `parent` aborts. */
export function within<T>(
  ms: number,
  parent: AbortSignal | undefined,
  work: (signal: AbortSignal) => Promise<T>,
): Promise<T> {
  const expire = (controller: AbortController) =>
    controller.abort(new DOMException(`${ms} ms have passed`, "TimeoutError"));
  return withAlarm(ms, expire, parent, work);
}

/**
 * Calls `work` with a signal that aborts when `parent` does. If the work is still running after `ms` milliseconds,
 * `alarm` is called with the signal's controller.
 */
export async function withAlarm<T>(
  ms: number,
  alarm: (controller: AbortController) => void,
  parent: AbortSignal | undefined,
  work: (signal: AbortSignal) => Promise<T>,
): Promise<T> {
  const controller = new AbortController();
  const abort = () => controller.abort(parent?.reason);
  const timer = setTimeout(() => alarm(controller), ms);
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
