/** The part of a branch that is replaced whole whenever a held branch passes to the next request. */
export class Call {
  /** A statement failed, wrote, or looked like a write. */
  wrote = false;
  /** In MariaDB and MySQL, the write counters before the call's first read. A later change means that it has written. */
  counters?: string;
  /** The write counters that begin_branch has returned, until the first statement. */
  countersAtBegin?: string;
  /** The application has set its own lock timeout, and so handles its errors itself. They do not fail the run. */
  ownLockTimeout = false;
  /** The library has sent SQL since the application's last statement, which overwrites values such as ROW_COUNT(). */
  sentOwnSql = false;
  /** The `performance.now()` value from which the latest statement counts as running. */
  statementSent = 0;
  /** Called when a begin that has waited for maintenance has taken another connection. */
  readonly afterReconnect: (() => void)[] = [];
}
