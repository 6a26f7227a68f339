import { processWide } from "../support/globals.js";

/** The pools, clients and drivers that are wrapped already. */
export const wrapped = processWide("wrapped", new WeakSet<object>());

/** The connections of wrapped pools, each with the number of statements that it was given. */
export const pooledConnections = processWide("connections", new WeakMap<object, { statements: number }>());

/** Marks an object as wrapped, and returns false if it was already. */
export function markWrapped(object: object): boolean {
  if (wrapped.has(object)) return false;
  wrapped.add(object);
  return true;
}
