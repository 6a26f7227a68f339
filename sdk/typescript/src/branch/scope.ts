// A branch is the database transaction that contains a request's work. It needs the request's timeouts and options, but
// this directory must not import the request layer. The request therefore passes them in through this interface.

import type { Failures } from "../wire/failures.js";
import type { Waits } from "../wire/signing.js";
import type { IsolationLevel } from "./isolation.js";

/** What a branch knows about its request. A branch that stays open between calls gets a new scope for each call. */
export interface BranchScope {
  /** The run's full name, in the form ID:RUN. */
  readonly run: string;
  /** When the request times out, as a `performance.now()` value. */
  readonly deadline: number;
  readonly waits: Waits;
  /** After how many ms a wait for a lock may be ended, as far as `waits` allows. */
  readonly lockWait: number;
  /** When the transaction's first run began, in Unix milliseconds. */
  readonly began: number;
  /** How long to wait for a pooled connection, or for a branch's connection to become free, in ms. */
  readonly poolTimeout: number;
  /** The isolation level declared by the route or the transaction function. */
  readonly isolation?: IsolationLevel;
  /**
   * Whether the run is serializable. Even a read-only branch is then prepared, so that the database can guard its reads
   * against concurrent writes (L17).
   */
  readonly serializable: boolean;
  /** Whether the application declared that this work shares no rows with the run's other branches in the database. */
  readonly independent: boolean;
  /** Whether a read may wait for undecided branches. */
  readonly readWaits: boolean;
  /** Whether the request is a GET or HEAD. */
  readonly hasSafeMethod: boolean;
  /** Whether the request is the caller's transaction function, rather than a handler in a service. */
  readonly inCaller: boolean;
  /** Aborts at the deadline, and when the request is cancelled. */
  readonly signal: AbortSignal;
  readonly failures: Failures;
  /**
   * Collects the databases that the request has read at an isolation level that prevents lost updates, in branches that
   * have ended. The run must not write to them afterwards; see reads.ts. Absent if no such check is needed.
   */
  readonly protectedReads?: Set<string>;
}

/** Returns the time until the deadline, in milliseconds. */
export const timeLeft = (scope: BranchScope) => scope.deadline - performance.now();
