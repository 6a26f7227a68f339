// The ends of a branch: the rollback of a running one, and the commit or rollback of a prepared one.

import { setTimeout as delay } from "node:timers/promises";
import { isParticipant } from "../wire/names.js";
import { type Branch, STEP_TIMEOUT } from "./branch.js";
import { noteProtectedReads } from "./reads.js";
import { timeLeft } from "./scope.js";
import { isRefusedLock, isSettledByAgent } from "./sql-error.js";

/** Rolls back unless the branch is prepared, and returns the connection. */
export async function close(branch: Branch): Promise<void> {
  if (branch.state === "running") {
    branch.state = "ended";
    branch.dropDeferred();
    try {
      await branch.protocol.rollBack();
      branch.rolledBack = true;
      await cleanUp(branch);
    } catch (cause) {
      branch.sever(cause);
    }

    // A 404 is the result of a read too. But a failed write without a query may be repeated.
    if (branch.mayHaveRead) await noteProtectedReads(branch);
    if (branch.causedFailure) await noteFailedParticipant(branch);
  }
  branch.release();
}

/** Makes the session fit for the pool's next user, or closes it. */
export async function cleanUp(branch: Branch): Promise<void> {
  try {
    await branch.protocol.cleanUp?.();
  } catch (cause) {
    if (isRefusedLock(cause)) branch.scope.failures.failSessionLock();
    branch.sever(cause);
  }
}

async function noteFailedParticipant(branch: Branch): Promise<void> {
  const name = branch.pool.participant ?? (await branch.protocol.participant?.().catch(() => ""));
  if (name && isParticipant(name)) branch.scope.failures.participant ??= name;
}

/** Commits or rolls back a prepared branch. After an error, the agent does it. */
export async function settle(branch: Branch, verb: "COMMIT" | "ROLLBACK"): Promise<void> {
  if (branch.state !== "prepared") return;
  if (!branch.connection) await branch.acquire(1000);

  try {
    await branch.protocol.settle(verb);
  } catch (error) {
    if (!isSettledByAgent(error) || (await branch.protocol.outcome?.()) !== "committed") throw error;
  } finally {
    branch.release();
  }
}

/** Returns the ms for which the database keeps the outcome of a watched branch: until a minute after the run's timeout. */
export const watchLeft = (branch: Branch) => timeLeft(branch.scope) + 60_000;

/** Waits until the prepared branch of a service is settled, and returns how, if that is certain. It needs no turn. */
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
    // A late answer may also be about a commit whose marker is gone.
    if (outcome === "absent" && markerIsKept()) return "rollback";
    // The database's clock runs on while this machine is suspended.
    if (outcome === "expired") break;
  }
  return undefined;
}
