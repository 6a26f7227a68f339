import { isParticipant } from "../wire/names.js";
import type { Branch } from "./branch.js";
import { isStricter } from "./isolation.js";

/**
 * Records whether the branch that just ended read at an isolation level that prevents lost updates. That protection
 * ends with the branch, so a write to the same database elsewhere in the run must fail (L3).
 */
export async function noteProtectedReads(branch: Branch): Promise<void> {
  const { failures, protectedReads } = branch.scope;
  const level = branch.knownIsolation;
  const mayBeProtected = !level || isStricter(level, "read committed");
  const writeMayFollow = protectedReads !== undefined && !failures.failure;
  if (!mayBeProtected || !writeMayFollow || branch.independent) return;

  try {
    // The reads matter even if the connection was lost, so ask on a new one. The query gets its own time limit, because
    // an expired limit may be what closed the first connection.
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
