// Ends a branch: rolls back a running branch, or commits or rolls back a prepared one.
//
// A caller learns the cluster's decision and applies it to its own prepared branches, which is called settling them. A
// service's branches are settled by the database's agent instead. If the service has callbacks to run, it learns the
// outcome by polling the database for the marker row that the branch wrote.

import { setTimeout as delay } from "node:timers/promises";
import { isParticipant } from "../wire/names.js";
import { type Branch, STEP_TIMEOUT } from "./branch.js";
import { noteProtectedReads } from "./reads.js";
import { timeLeft } from "./scope.js";
import { isRefusedLock, isSettledByAgent } from "./sql-error.js";

/** Rolls the branch back unless it is prepared, and releases its connection. */
export async function close(branch: Branch): Promise<void> {
  if (branch.isRunning) {
    branch.rollback = "started";
    branch.dropDeferred();
    try {
      await branch.protocol.rollBack();
      branch.rollback = "confirmed";
      await cleanUp(branch);
    } catch (cause) {
      branch.disconnect(cause);
    }

    // Even a failed request can reveal data: after a 404, for example, the caller may create the missing row. That
    // write would run in a new database transaction and could overwrite a concurrent update, so record the read to let
    // the library detect this case (see reads.ts).
    if (branch.effects.queried) await noteProtectedReads(branch);

    // Let the caller name this database when it reports the rollback.
    const { failures, inCaller } = branch.scope;
    if (branch.causedFailure) {
      const name = await participantName(branch);
      failures.participant ??= name;
    }
    if (branch.invalidSql && inCaller) branch.invalidSql.participant = await participantName(branch);
  }
  branch.release();
}

/** Resets the session for the pool's next user. If that fails, closes the connection. */
export async function cleanUp(branch: Branch): Promise<void> {
  try {
    await branch.protocol.cleanUp?.();
  } catch (cause) {
    // In MariaDB and MySQL, the cleanup fails if a function or trigger has left a session lock behind.
    if (isRefusedLock(cause)) branch.scope.failures.failSessionLock();
    branch.disconnect(cause);
  }
}

/** Returns the name of the participant, if it can be found out. The branch must have ended. */
async function participantName(branch: Branch): Promise<string | undefined> {
  const name = branch.pool.participant ?? (await branch.protocol.participant?.().catch(() => ""));
  return name && isParticipant(name) ? name : undefined;
}

/** Commits or rolls back a prepared branch. If this fails or is not allowed, the database's agent does it instead. */
export async function settle(branch: Branch, verb: "COMMIT" | "ROLLBACK"): Promise<void> {
  if (branch.state !== "prepared") return;
  if (!branch.protocol.maySettle) return branch.release();
  if (!branch.connection) await branch.acquire(1000);

  try {
    await branch.protocol.settle(verb);
  } catch (error) {
    // If the branch no longer exists, the agent may have committed it first, which counts as success.
    if (!isSettledByAgent(error) || (await branch.protocol.outcome?.()) !== "committed") throw error;
  } finally {
    branch.markCompleted();
    branch.release();
  }
}

/** Returns how many more milliseconds the marker row must be kept: until one minute after the run's timeout. */
export const watchLeft = (branch: Branch) => timeLeft(branch.scope) + 60_000;

/**
 * Polls until a service's prepared branch is settled. Returns the outcome, or undefined if it cannot be determined. The
 * request has ended, so no other code is using the branch and no locking is needed.
 */
export async function awaitOutcome(branch: Branch): Promise<"commit" | "rollback" | undefined> {
  const markerIsKept = () => watchLeft(branch) > 0;

  for (let pause = 10; markerIsKept(); pause = Math.min(pause * 1.5, 1000)) {
    await delay(pause);
    const outcome = await branch
      .acquire(STEP_TIMEOUT)
      .then(() => branch.limit(0, async () => branch.protocol.outcome?.()))
      .catch(() => "unknown");
    branch.release();

    if (outcome === "committed") return "commit";
    // "absent" proves a rollback only until the marker's retention period ends. After that, the branch may have
    // committed and had its marker deleted.
    if (outcome === "absent" && markerIsKept()) return "rollback";
    // "expired" means that the retention period has ended according to the database. The local timer can lag behind,
    // for example if this machine was suspended.
    if (outcome === "expired") break;
  }
  return undefined;
}
