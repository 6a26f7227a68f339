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
