/**
 * Tracks the session-level advisory locks that a branch's statements take and release, over all its calls.
 *
 * Such a lock must be held until the global commit, even if the application unlocks it earlier. Advisory locks are
 * reentrant, so Concordat's stored routine keep_locks acquires each one a second time, and the application's unlock
 * then leaves it held. Another routine, transfer_locks, hands the locks to the prepared transaction.
 */
export class SessionLocks {
  /** A statement's SQL took or released one. Until then, those slow routines are skipped. */
  areUsed = false;
  /** The latest statement may have done so, and keep_locks must run before the next one. */
  haveChanged = false;
  /** The last result of keep_locks, to pass to the next keep_locks or transfer_locks. */
  kept = "";
}
