// Phase one of two-phase commit for a single branch. A branch that wrote is prepared, so that it survives a crash and
// can commit once the cluster has decided. A branch that only read has nothing to commit, and normally ends here.

import type { Branch } from "./branch.js";
import { noteProtectedReads } from "./reads.js";
import { cleanUp, close, watchLeft } from "./settle.js";

/**
 * Prepares the branch, or simply ends it if it only read. In a serializable run, even a read-only branch is prepared,
 * so that its reads stay protected until the decision.
 *
 * @param watched whether the service will poll for the outcome, in which case the branch is always prepared
 * @param hasChangedState whether a connection that the application still holds may have changed the session
 */
export async function prepare(branch: Branch, watched: boolean, hasChangedState: boolean): Promise<void> {
  const { serializable } = branch.scope;

  // A service learns when to run its callbacks by polling this branch, so the branch must exist even if it is empty.
  if (watched) await branch.ensureRunning();
  if (await endIfOnlyRead(branch, watched || serializable, hasChangedState)) return;

  // Tell the database how long to remember the outcome.
  if (watched) branch.watchedUntil = Date.now() + Math.ceil(watchLeft(branch));
  try {
    await branch.protocol.prepare();
  } catch (cause) {
    const error = branch.explain(cause, "prepare");

    // Release this branch's locks without waiting for the other branches. A serializable prepare can wait for a
    // concurrent transaction, and that transaction may in turn be waiting for this branch.
    if (serializable) await close(branch);
    throw error;
  }

  // Do not release the connection yet. A caller commits its own branches, and might be unable to get another connection
  // for that, because all the others in the pool could be waiting for this branch's locks.
  branch.markPrepared();
  branch.noteEndOfWork(hasChangedState);
}

/**
 * Ends the branch if it has nothing to commit, and returns whether it did. With `mustPrepare`, the branch is ended only
 * if it is not running.
 */
export async function endIfOnlyRead(branch: Branch, mustPrepare: boolean, hasChangedState: boolean): Promise<boolean> {
  if (!branch.isRunning) {
    await close(branch);
    return true;
  }

  try {
    if (!(await branch.protocol.endIfOnlyRead(mustPrepare))) return false;
  } catch (error) {
    throw branch.explain(error, "prepare");
  }

  branch.markCompleted();
  branch.noteEndOfWork(hasChangedState);
  await cleanUp(branch);

  // The branch's isolation level no longer guards its reads, so a write by a later call could lose an update. Record
  // the database, so that such a write fails (see reads.ts). A held branch ends only after the run's last call.
  if (!branch.held) await noteProtectedReads(branch);
  branch.release();
  return true;
}
