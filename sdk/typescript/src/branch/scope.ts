import type { Failures } from "../wire/failures.js";
import type { IsolationLevel } from "./isolation.js";

/** What a branch knows about the request that is using it. A held branch gets a new scope for each call. */
export interface BranchScope {
  /** The run's full name, in the form ID:RUN. */
  readonly run: string;
  /** When the request times out, as a `performance.now()` value. */
  readonly deadline: number;
  /** How long a statement may wait for a lock, in ms. */
  readonly lockTimeout: number;
  /** How long to wait for a pooled connection, or for a branch's connection to become free, in ms. */
  readonly poolTimeout: number;
  /** The isolation level declared by the route or the transaction function. */
  readonly isolation?: IsolationLevel;
  /** Whether the run is serializable, so that even read-only branches are prepared and validated (L17). */
  readonly serializable: boolean;
  readonly independent: boolean;
  /** Whether this is the caller, which cannot share a branch with a service, even in a hold. */
  readonly inCaller: boolean;
  /** Aborts at the deadline, and when the request is cancelled. */
  readonly signal: AbortSignal;
  readonly failures: Failures;
  /** Collects the participants whose protected reads have ended. Absent if the run cannot write after this request. */
  readonly protectedReads?: Set<string>;
}

/** Returns the time until the deadline, in milliseconds. */
export const timeLeft = (scope: BranchScope) => scope.deadline - performance.now();
