// A hold keeps a service's database transactions open across several calls. It records each completed call as a "step",
// and returns a token for that step (a "ticket") to the sender. If a later call presents an older ticket, the sender
// never accepted the newer steps, and the hold uses these records to undo them.

import type { Turns } from "../localtx/turns.js";
import type { HeldBranch } from "./held-branch.js";
import type { RemoteHolds } from "./remote-hold.js";

/** The work of one request in a hold. */
export interface HeldWork {
  /** The lock on the request's connections, together with its abort signal and failures. */
  readonly turns: Turns;
  /** The held branches that the request has used. */
  readonly branches: HeldBranch[];
  /** The holds that the request's own calls have begun in other services. */
  readonly remoteHolds: RemoteHolds;
  /** Interrupts the request. */
  cancel(reason: unknown): void;
}

/** A completed call whose work the hold has kept. The callbacks are opaque to the hold. */
export interface Step<Callback> extends HeldWork {
  readonly ticket: string;
  readonly callbacks: Callback[];
}
