import { processWide } from "../support/globals.js";

/** The pools, clients and drivers that have already been wrapped. */
export const wrapped = processWide("wrapped", new WeakSet<object>());

/** The connections of wrapped pools, and the number of statements sent on each. */
export const pooledConnections = processWide("connections", new WeakMap<object, { statements: number }>());

/** Marks an object as wrapped. Returns false if it was already marked. */
export function markWrapped(object: object): boolean {
  if (wrapped.has(object)) return false;
  wrapped.add(object);
  return true;
}
