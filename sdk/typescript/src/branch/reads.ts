// Guards against lost updates when a run reads and writes the same database in separate calls.
//
// Suppose one call reads a balance at SERIALIZABLE, and a second call writes the new balance. The application expects
// the database to detect a concurrent update, so the library calls this a "protected read". But the first call's
// read-only branch has already ended, and the database cannot relate the write to it. The library therefore records the
// database's participant name, and fails the run if another of its branches writes there (L3).

import { named } from "../wire/errors.js";
import { isParticipant } from "../wire/names.js";
import type { Branch } from "./branch.js";
import { isStricter } from "./isolation.js";

/** Adds the database to `scope.protectedReads` if the branch that just ended made protected reads. */
export async function noteProtectedReads(branch: Branch): Promise<void> {
  const { failures, protectedReads } = branch.scope;
  const level = branch.knownIsolation.level ?? branch.knownIsolation.ofSession;
  const mayBeProtected = !level || isStricter(level, "read committed");
  const writeMayFollow = protectedReads !== undefined && !failures.failure;
  if (!mayBeProtected || !writeMayFollow || branch.independent) return;

  try {
    // Ask the database, which knows the session's default level, and returns its participant names if the level
    // prevents lost updates. Use a new connection if the branch has lost its own. `limit(0, …)` starts a fresh default
    // time limit, because an expired one may be what closed that connection.
    if (!branch.connection) await branch.acquire(1000);
    const list =
      (await branch.limit(0, async () => branch.protocol.protectedReads?.(level ? `'${level}'` : "NULL"))) ?? "";
    for (const participant of list.split("+").filter(isParticipant)) protectedReads.add(participant);
  } catch (cause) {
    // Without an answer, a later write could lose an update unnoticed, so fail the run and close the connection.
    if (branch.lost) failures.failConflict("connection-lost", branch.lost);
    else
      failures.fail(
        "rollback-only",
        named("connection-lost", "the isolation level of the request's reads is unknown"),
        {
          cause,
        },
      );
    branch.disconnect(cause);
  }
}
