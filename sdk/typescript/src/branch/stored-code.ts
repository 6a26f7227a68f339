/** What begin_branch reports in MariaDB and MySQL about the database's triggers, views and routines. */
export interface StoredCode {
  /** Matches the functions and views that lock rows. The server does not tell a session what it holds. */
  readonly locking?: RegExp;
  /** Matches the tables and routines whose code reads from the snapshot when a write reaches it. */
  readonly reading?: RegExp;
  /** Matches those whose code relies on gap locks. */
  readonly gaps?: RegExp;
}

/** Compiles the patterns in the order in which the routine returns them. An empty one matches nothing. */
export function parseStoredCode(patterns: string[]): StoredCode {
  const [locking, reading, gaps] = patterns.map((pattern) => (pattern ? new RegExp(pattern, "i") : undefined));
  return { locking, reading, gaps };
}
