// A database session remembers the last id that it generated. In MariaDB and MySQL, it also keeps diagnostics of its
// last statement, such as ROW_COUNT(). The application expects each connection to have its own values, but in a branch
// they can be overwritten by the request's other connections, and the diagnostics also by the library's own SQL.

import type { Branch } from "../branch/branch.js";
import type { Statement } from "./sqltext/sqltext.js";

/** One of the application's connections. The flags say which of its values another one may have overwritten. */
interface Connection {
  lostId: boolean;
  lostDiagnostics: boolean;
}

/** Tracks to which of a request's connections the session's last values belong. */
export class LastValues {
  #sender?: Connection;
  /** The last connection that may have generated an id. */
  #generator?: Connection;

  constructor(
    private readonly branch: Branch,
    private readonly checkedOut: ReadonlySet<Connection>,
  ) {}

  /**
   * Fails the run if the statement would read a value that may have been overwritten. Otherwise it records which values
   * the statement overwrites. Call this directly before the statement is sent.
   */
  check(connection: Connection, { traits }: Statement): void {
    const { branch } = this;
    const lostId = connection.lostId || !this.#follows(connection, this.#generator);
    if (traits.has("reads-id") && lostId) {
      throw branch.scope.failures.fail(
        "rollback-only",
        "LAST_INSERT_ID, currval or lastval could return an id that another connection of this " +
          "request generated, because they share one session; get the id from the INSERT itself, with " +
          "RETURNING or the driver's generated keys",
      );
    }

    const lostDiagnostics = branch.sentOwnSql || connection.lostDiagnostics || !this.#follows(connection, this.#sender);
    if (traits.has("reads-diagnostics") && lostDiagnostics) {
      throw branch.scope.failures.fail(
        "rollback-only",
        "FOUND_ROWS(), ROW_COUNT() or SHOW WARNINGS would describe the wrong statement, because the " +
          "library or another connection has used the session in between; send both statements in one " +
          "local transaction, with no other statement of the request between them",
      );
    }

    if (this.#sender) this.#sender.lostDiagnostics = true;
    this.#sender = connection;
    connection.lostDiagnostics = false;
    branch.sentOwnSql = false;

    // A lost id stays lost, because the connection's next write may generate no id, or use another sequence.
    if (traits.has("write") || traits.has("generates-id")) {
      if (this.#generator && this.#generator !== connection) this.#generator.lostId = true;
      this.#generator = connection;
    }
  }

  /**
   * Reports whether two connections could be on the same session even without the library. A pool hands out a released
   * connection again, so a query on the pool can ask about the statement before it.
   */
  #follows(connection: Connection, previous?: Connection): boolean {
    return !previous || previous === connection || !this.checkedOut.has(previous);
  }
}
