import type { Branch } from "./branch.js";
import { noteProtectedReads } from "./reads.js";
import { cleanUp, close } from "./settle.js";

/**
 * Prepares the branch, or ends it if it only read.
 *
 * @param watched prepare it in any case, because a service will ask for its outcome
 * @param hasChangedState whether a connection that the application still has may have changed the session
 */
export async function prepare(branch: Branch, watched: boolean, hasChangedState: boolean): Promise<void> {
  if (watched) await branch.ensureRunning();
  if (branch.state !== "running") return close(branch);

  try {
    branch.state = (await branch.protocol.prepare(watched)) ? "prepared" : "ended";
  } catch (error) {
    throw branch.explain(error, "prepare");
  }

  // The application has left a released connection as it intended, but can no longer reset one that it still has.
  // In a hold, the reset may have been part of a call that was undone.
  if (!branch.held) branch.dirtySession = hasChangedState;
  await cleanUp(branch);

  // No call follows the prepare of a hold.
  if (branch.state === "ended" && !branch.held) await noteProtectedReads(branch);

  // A prepared branch keeps its connection for the caller's commit: all others may be waiting for its locks.
  if (branch.state === "ended") branch.release();
}
