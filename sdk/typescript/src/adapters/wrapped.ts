// Records which objects the adapters have patched, so that nothing is patched twice. The records are shared by all
// copies of the library in the process.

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
