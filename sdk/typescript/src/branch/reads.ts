import { isParticipant } from "../wire/names.js";
import type { Branch } from "./branch.js";
import { isStricter } from "./isolation.js";

/** Tells the run that reads have ended whose isolation level promises no lost updates, so that it refuses a write. */
export async function noteProtectedReads(branch: Branch): Promise<void> {
  const { failures, protectedReads } = branch.scope;
  const level = branch.knownIsolation;
  const mayBeProtected = !level || isStricter(level, "read committed");
  const writeMayFollow = protectedReads !== undefined && !failures.failure;
  if (!mayBeProtected || !writeMayFollow || branch.independent) return;

  try {
    // The reads of a lost connection count too. The step's own time limit may be what has closed it.
    if (!branch.connection) await branch.acquire(1000);
    const list =
      (await branch.limit(0, async () => branch.protocol.protectedReads?.(level ? `'${level}'` : "NULL"))) ?? "";
    for (const participant of list.split("+").filter(isParticipant)) protectedReads.add(participant);
  } catch (cause) {
    if (branch.lost) failures.failConflict("other", branch.lost);
    else failures.fail("rollback-only", "the isolation level of the request's reads is unknown", { cause });
    branch.sever(cause);
  }
}
