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
  if (watched) await branch.ensureRunning();
  if (await endIfOnlyRead(branch, watched || serializable, hasChangedState)) return;

  if (watched) branch.watchedUntil = Date.now() + Math.ceil(watchLeft(branch));
  try {
    await branch.protocol.prepare();
  } catch (cause) {
    const error = branch.explain(cause, "prepare");

    // Roll back right away. Another branch's validation may be waiting for a run that this branch blocks.
    if (serializable) await close(branch);
    throw error;
  }

  // Keep the connection for the caller's commit. Every other pooled connection might be waiting for our locks.
  branch.state = "prepared";
  branch.noteEndOfWork(hasChangedState);
}

/**
 * Ends the branch if it has nothing to commit, and returns whether it did. With `mustPrepare`, the branch is ended only
 * if it is not running.
 */
export async function endIfOnlyRead(branch: Branch, mustPrepare: boolean, hasChangedState: boolean): Promise<boolean> {
  if (branch.state !== "running") {
    await close(branch);
    return true;
  }

  try {
    if (!(await branch.protocol.endIfOnlyRead(mustPrepare))) return false;
  } catch (error) {
    throw branch.explain(error, "prepare");
  }

  branch.state = "ended";
  branch.noteEndOfWork(hasChangedState);
  await cleanUp(branch);

  // Once the branch ends, its isolation level no longer guards against lost updates, which the rest of the run must be
  // told (see reads.ts). A held branch is exempt, because it ends only after the run's last call.
  if (!branch.held) await noteProtectedReads(branch);
  branch.release();
  return true;
}
