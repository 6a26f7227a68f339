// The commit of a run's only branch, without a prepare. No marker tells afterwards what has happened, so this file judges
// the database's answer. It follows the table "One-phase commit" of docs/design/libraries/branch.md.

import { messageOf } from "../wire/errors.js";
import type { Branch } from "./branch.js";
import { endIfOnlyRead } from "./prepare.js";
import { close } from "./settle.js";
import { canFollowCommit, reportsRollback } from "./sql-error.js";

/**
 * Takes the place of `prepare`. It throws only if the branch has not committed. Otherwise `branch.onePhase` has the
 * outcome, unless the branch only read.
 */
export async function commitOnePhase(branch: Branch, hasChangedState: boolean): Promise<void> {
  if (await endIfOnlyRead(branch, false, hasChangedState)) return;

  // That may have taken a round trip. This is the last moment at which the run can fail or be cancelled.
  const { failures, signal } = branch.scope;
  if (failures.failure) throw failures.failure;
  signal.throwIfAborted();

  try {
    await branch.protocol.commitOnePhase();
  } catch (cause) {
    return endFailedCommit(branch, cause);
  }

  branch.state = "ended";
  branch.onePhase = { outcome: "committed" };
  branch.noteEndOfWork(hasChangedState);
  await releaseCommitted(branch);
}

/** Throws if the database has rolled the branch back. Otherwise the outcome is unknown. */
async function endFailedCommit(branch: Branch, cause: unknown): Promise<void> {
  const error = branch.explain(cause, "commit");
  branch.onePhase = { outcome: "unknown", cause };
  await close(branch);

  // An error alone proves no rollback: a server that is crashing can send any.
  const isConfirmed = branch.rolledBack && !canFollowCommit(cause);
  if (!isConfirmed && !reportsRollback(cause)) return;

  branch.onePhase = { outcome: "rolled-back" };
  throw error;
}

/** Returns the connection to its pool. It never rejects, because the work has committed. */
async function releaseCommitted(branch: Branch): Promise<void> {
  try {
    await branch.protocol.cleanUp?.();
    branch.release();
  } catch (cause) {
    const message = `run ${branch.scope.run} has committed in one phase, and its connection is closed because of a later error`;
    process.emitWarning(`${message}: ${messageOf(cause)}`, "ConcordatWarning");
    branch.sever(cause);
  }
}
