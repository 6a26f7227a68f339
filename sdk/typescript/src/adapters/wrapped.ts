// Helps the adapters to patch the application's objects. It records which ones are patched, so that nothing is patched
// twice. The records are shared by all copies of the library in the process.

import { processWide } from "../support/globals.js";

/** The pools, clients and drivers that have already been wrapped. */
export const wrapped = processWide("wrapped", new WeakSet<object>());

/** The connections of wrapped pools, and the number of statements sent on each. */
export const pooledConnections = processWide("connections", new WeakMap<object, { statements: number }>());

/**
 * Returns a function that calls what a method would be without an override, on `receiver`. Call this before overriding
 * the method.
 *
 * The function looks at the object's prototype on every call. Tracers and mocks patch prototypes, often after the
 * application has wrapped its objects, and a saved method would bypass them.
 */
export function overridden<T extends object, Name extends keyof T>(object: T, name: Name, receiver = object): T[Name] {
  const source = ownerOf(object, name);
  return ((...args: unknown[]) => source[name].apply(receiver, args)) as T[Name];
}

/** Returns an object that will still have the method after an override. Call this before overriding the method. */
export function ownerOf<T extends object>(object: T, name: keyof T) {
  return Object.hasOwn(object, name) ? { [name]: object[name] } : Object.getPrototypeOf(object);
}

/** Marks an object as wrapped. Returns false if it was already marked. */
export function markWrapped(object: object): boolean {
  if (wrapped.has(object)) return false;
  wrapped.add(object);
  return true;
}
