import type { Turns } from "../localtx/turns.js";
import type { HeldBranch } from "./held-branch.js";
import type { RemoteHolds } from "./remote-hold.js";

/** The work of one request in a hold. */
export interface HeldWork {
  readonly turns: Turns;
  /** The held branches that the request has used. */
  readonly branches: HeldBranch[];
  readonly remoteHolds: RemoteHolds;
  /** Interrupts the request. */
  cancel(reason: unknown): void;
}

/** A completed call whose work the hold has kept. The callbacks are opaque to the hold. */
export interface Step<Callback> extends HeldWork {
  readonly ticket: string;
  readonly callbacks: Callback[];
}
