import type { Branch } from "./branch.js";
import { noteProtectedReads } from "./reads.js";
import { cleanUp, close, watchLeft } from "./settle.js";

/**
 * Prepares the branch, or ends it if it only read. A serializable run prepares that too, to protect its reads until the decision.
 *
 * @param watched prepare it in any case, because a service will ask for its outcome
 * @param hasChangedState whether a connection that the application still has may have changed the session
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

    // At once, because the validation of the request's other branches may be waiting for a run that waits for this one.
    if (serializable) await close(branch);
    throw error;
  }

  // A prepared branch keeps its connection for the caller's commit: all others may be waiting for its locks.
  branch.state = "prepared";
  branch.noteEndOfWork(hasChangedState);
}

/** Ends a branch that has nothing to commit, and returns true. With mustPrepare, it ends only one that has not begun. */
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

  // No call follows the prepare of a hold.
  if (!branch.held) await noteProtectedReads(branch);
  branch.release();
  return true;
}
