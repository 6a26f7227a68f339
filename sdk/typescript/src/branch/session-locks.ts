import { processWide } from "../support/globals.js";

/**
 * The connections on which a statement outside a branch has named a session lock. The lock may still be held when the
 * pool gives the connection to a branch.
 */
export const markedConnections = processWide("markedConnections", new WeakSet<object>());

export const namesSessionLock = (sql: string) => /(advisory|get)_lock/i.test(sql);

/**
 * Tracks the session-level advisory locks that a branch's statements take and release, over all its calls.
 *
 * Such a lock must be held until the global commit, even if the application unlocks it earlier. Advisory locks are
 * reentrant, so Concordat's stored routine keep_locks acquires each one a second time, and the application's unlock
 * then leaves it held. Another routine, transfer_locks, hands the locks to the prepared transaction.
 */
export class SessionLocks {
  /** The connection was marked when the branch took it. */
  mayPredate = false;
  /** The locks that such a connection already held, which the branch leaves alone. Undefined until queried. */
  exempt?: string;
  /** A statement's SQL took or released one. Until then, those slow routines are skipped. */
  areUsed = false;
  /** The latest statement may have done so, and keep_locks must run before the next one. */
  haveChanged = false;
  /** The last result of keep_locks, to pass to the next keep_locks or transfer_locks. */
  kept = "";
}
