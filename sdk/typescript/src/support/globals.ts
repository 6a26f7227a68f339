// npm may install several copies of this library in one process, for example one below a generated API client. If each
// had its own state, the work of one would escape the transactions of another. So the state belongs to the process.

import { AsyncLocalStorage } from "node:async_hooks";
import type { TestCluster } from "../caller/testmode.js";
import type { Holder } from "../hold/holder.js";
import type { OrdinaryTransaction } from "../request/callback.js";
import type { Context } from "../request/context.js";

/** The version in package.json. Copies use each other's internal objects, so their versions must be equal. */
export const VERSION = "0.1.0";

interface Globals {
  version: string;
  storage: AsyncLocalStorage<Context>;
  ordinaryTransactions: AsyncLocalStorage<OrdinaryTransaction>;
  /** The pools, clients and drivers that are wrapped already. */
  wrapped: WeakSet<object>;
  /** The connections of wrapped pools, each with the number of statements that it was given. */
  connections: WeakMap<object, { statements: number }>;
  /** One promise for each request of a service whose callbacks have neither run nor been dropped. */
  pendingCallbacks: Set<Promise<void>>;
  /** One for each service that has a name. */
  holders: Set<Holder>;
  /** Whether any pool or HTTP client is wrapped. */
  hasWrapped?: boolean;
  /** Set in test mode. */
  testCluster?: TestCluster;
}

const KEY = Symbol.for("concordat.globals");
const holder = globalThis as { [KEY]?: Globals };
holder[KEY] ??= {
  version: VERSION,
  storage: new AsyncLocalStorage(),
  ordinaryTransactions: new AsyncLocalStorage(),
  wrapped: new WeakSet(),
  connections: new WeakMap(),
  pendingCallbacks: new Set(),
  holders: new Set(),
};

export const globals = holder[KEY];

if (globals.version !== VERSION) {
  throw new Error(
    `this process has loaded concordat ${globals.version} and ${VERSION}, which cannot share transactions; ` +
      "find them with 'npm ls concordat', and install the same version everywhere",
  );
}

/** Marks an object as wrapped, and returns false if it was already. */
export function markWrapped(object: object): boolean {
  if (globals.wrapped.has(object)) return false;
  globals.wrapped.add(object);
  return true;
}
