// Commits a run's only branch directly, without a prepare. Such a branch writes no marker row, so the outcome must be
// inferred from the database's response. The rules are under "One-phase commit" in docs/design/libraries/branch.md.

import { messageOf } from "../wire/errors.js";
import type { Branch } from "./branch.js";
import { endIfOnlyRead } from "./prepare.js";
import { close } from "./settle.js";
import { canFollowCommit, reportsRollback } from "./sql-error.js";

/**
 * Commits the branch instead of preparing it. Throws only if the branch definitely did not commit. Otherwise the
 * outcome is in `branch.onePhase`, which stays unset if the branch only read.
 *
 * `hasChangedState` means that the application has left session state behind, so the connection cannot be reused.
 */
export async function commitOnePhase(branch: Branch, hasChangedState: boolean): Promise<void> {
  if (await endIfOnlyRead(branch, false, hasChangedState)) return;

  // The check above may have taken a round trip. This is the last chance to notice a failure or a cancellation.
  const { failures, signal } = branch.scope;
  if (failures.failure) throw failures.failure;
  signal.throwIfAborted();

  try {
    branch.onePhase = { outcome: "unknown" };
    await branch.protocol.commitOnePhase();
  } catch (cause) {
    return endFailedCommit(branch, cause);
  }

  branch.markCompleted();
  branch.onePhase = { outcome: "committed" };
  branch.noteEndOfWork(hasChangedState);
  await releaseCommitted(branch);
}

/** Handles a failed commit. Throws if the rollback is certain, and otherwise records an unknown outcome. */
async function endFailedCommit(branch: Branch, cause: unknown): Promise<void> {
  const error = branch.explain(cause, "commit");
  branch.onePhase = { outcome: "unknown", cause };
  await close(branch);

  // Most errors do not prove a rollback, because a crashing server can send any error code. The rollback is certain if
  // MariaDB or MySQL explicitly reported it. It is also certain if this kind of error never follows a successful
  // commit, and our own ROLLBACK succeeded.
  const isConfirmed = branch.rollback === "confirmed" && !canFollowCommit(cause);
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
    const message = `run ${branch.scope.run} committed in one phase, but its connection was closed because of a later error`;
    process.emitWarning(`${message}: ${messageOf(cause)}`, "ConcordatWarning");
    branch.disconnect(cause);
  }
}
