/** From the weakest to the strictest. */
export const ISOLATION_LEVELS = ["read uncommitted", "read committed", "repeatable read", "serializable"] as const;
export type IsolationLevel = (typeof ISOLATION_LEVELS)[number];

export function isStricter(level: IsolationLevel, other: IsolationLevel): boolean {
  return ISOLATION_LEVELS.indexOf(level) > ISOLATION_LEVELS.indexOf(other);
}

/** Validates the `isolation` option, whose value will be embedded in SQL. */
export function checkIsolation(level: IsolationLevel | undefined): void {
  if (level !== undefined && !ISOLATION_LEVELS.includes(level)) {
    throw new TypeError(`isolation must be one of "${ISOLATION_LEVELS.join('", "')}"; got "${level}"`);
  }
}

/** Returns the strictest level mentioned in `text`. Also accepts the hyphenated names of MariaDB and MySQL. */
export function isolationIn(text: string): IsolationLevel | undefined {
  const words = text.toLowerCase().replace(/[\s-]+/g, " ");
  return ISOLATION_LEVELS.findLast((level) => words.includes(level));
}

/** What a branch knows about its level. */
export class KnownIsolation {
  /** Undefined if the branch uses the session's default, and that has not been queried yet. */
  level?: IsolationLevel;
  /** The session's default, if begin_branch has returned it. */
  ofSession?: IsolationLevel;
  /** Whether REPEATABLE READ prevents lost updates, from begin_branch until the transaction starts. */
  hasSnapshotIsolation?: boolean;
  /** An earlier local transaction or call chose the level, so it may be weaker than the session's default. */
  maybeLowered = false;
  /**
   * The session's level is REPEATABLE READ, which `level` also reports, but the branch runs at READ COMMITTED to give
   * autocommit statements a snapshot each.
   */
  runsReadCommitted = false;
}
