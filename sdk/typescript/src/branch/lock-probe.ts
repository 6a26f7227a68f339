// Waits in MariaDB and MySQL until no undecided branch has locked the rows of a read (L20).

import { setTimeout as sleep } from "node:timers/promises";
import type { Query } from "./query.js";

/** The time between two probes, in ms. */
const PAUSE = 10;
/** The errors of a read with NOWAIT that has met a lock. */
const LOCKED = [1205, 3572];

/** A read with a locking clause. Only a rollback releases its locks, so it runs in a transaction of its own. */
export interface LockProbe {
  query: Query;
  /** Sends the locking read. */
  send(): Promise<unknown>;
  /** The statement that precedes it, if any. */
  begin?: string;
  rollBack: string;
}

export async function isLocked({ query, send, begin, rollBack }: LockProbe): Promise<boolean> {
  if (begin) await query(begin);

  // If the read itself is at fault, it will say so.
  const locked = await send().then(
    () => false,
    (error) => LOCKED.includes(error?.errno),
  );
  await query(rollBack);
  return locked;
}

export interface Patience {
  /** The SQL that lists the undecided branches. */
  list: string;
  /** A `performance.now()` value. */
  deadline: number;
  /** Chooses the branches to wait for, among all undecided ones. */
  awaited?(undecided: string[]): string[];
  signal?: AbortSignal;
}

/** Follows a probe that has met a lock, and repeats it. If the time is up, returns the branches that may hold the lock. */
export async function awaitUnlocked(
  probe: LockProbe,
  { list, deadline, awaited = (all) => all, signal }: Patience,
): Promise<string[]> {
  do {
    const undecided = awaited(await probe.query(list));
    if (undecided.length === 0 || performance.now() >= deadline || signal?.aborted) return undecided;
    await sleep(PAUSE);
  } while (await isLocked(probe));
  return [];
}
