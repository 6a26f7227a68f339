import type { Turns } from "../localtx/turns.js";
import type { HeldBranch } from "./held-branch.js";
import type { RemoteHolds } from "./remote-hold.js";

/** The work of one request in a hold. */
export interface HeldWork {
  readonly turns: Turns;
  /** The branches of the hold that it has used. */
  readonly branches: HeldBranch[];
  readonly remoteHolds: RemoteHolds;
  /** Interrupts the request. */
  cancel(reason: unknown): void;
}

/** One execution of a call, whose work is kept. The hold does not look into its callbacks. */
export interface Step<Callback> extends HeldWork {
  readonly ticket: string;
  readonly callbacks: Callback[];
}
