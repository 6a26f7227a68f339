// A database session remembers the last id that it generated. In MariaDB and MySQL, it also keeps diagnostics of its
// last statement, such as ROW_COUNT(). The application expects each connection to have its own values, but in a branch
// they can be overwritten by the request's other connections, and the diagnostics also by the library's own SQL.

import type { Branch } from "../branch/branch.js";
import { named } from "../wire/errors.js";
import type { Statement } from "./sqltext/sqltext.js";

/** Something that a session remembers of earlier statements. */
export type LastValue = "insert-id" | "sequence" | "diagnostics";

/** One of the application's connections. */
interface Connection {
  readonly lost: Set<LastValue>;
  readonly openedAfter: number;
  lastStatement: number;
}

/** Tracks to which of a request's connections the session's last values belong. */
export class LastValues {
  /** How many statements the application has sent. */
  statements = 0;
  /** The last connection that may have set each value. */
  readonly #owners = new Map<LastValue, Connection>();

  constructor(
    private readonly branch: Branch,
    private readonly checkedOut: ReadonlySet<Connection>,
  ) {}

  /**
   * Fails the run if the statement would read a value that may have been overwritten. Otherwise it records which values
   * the statement overwrites. Call this directly before the statement is sent.
   */
  check(connection: Connection, { traits, mayInsert }: Statement): void {
    const { branch } = this;
    const lostId = traits.has("reads-id") && !this.#mayRead(connection, "insert-id");
    const lostSequence = traits.has("reads-sequence") && !this.#mayRead(connection, "sequence");
    if (lostId || lostSequence) {
      throw branch.scope.failures.fail(
        "rollback-only",
        named(
          "last-value-overwritten",
          "LAST_INSERT_ID, currval or lastval could return an id that another connection of this " +
            "request generated, because they share one session; get the id from the INSERT itself, with " +
            "RETURNING or the driver's generated keys",
        ),
      );
    }

    if (traits.has("reads-diagnostics") && (branch.call.sentOwnSql || !this.#mayRead(connection, "diagnostics"))) {
      throw branch.scope.failures.fail(
        "rollback-only",
        named(
          "last-value-overwritten",
          "FOUND_ROWS(), ROW_COUNT() or SHOW WARNINGS would describe the wrong statement, because the " +
            "library or another connection has used the session in between; send both statements in one " +
            "local transaction, with no other statement of the request between them",
        ),
      );
    }

    connection.lastStatement = ++this.statements;
    this.#overwrite(connection, "diagnostics");
    connection.lost.delete("diagnostics");
    branch.call.sentOwnSql = false;

    // Any write can advance a sequence, through a trigger or a default. LAST_INSERT_ID() changes less often,
    // because the server restores it when a trigger or function ends. A lost id stays lost: the connection's next
    // write may generate no id, or use another sequence.
    if (traits.has("generates-id") || traits.has("write")) this.#overwrite(connection, "sequence");
    if (traits.has("generates-id") || mayInsert) this.#overwrite(connection, "insert-id");
  }

  /** Makes a connection the owner of a value, which the previous owner loses. */
  #overwrite(connection: Connection, value: LastValue): void {
    const owner = this.#owners.get(value) ?? connection;
    if (owner !== connection) owner.lost.add(value);
    this.#owners.set(value, connection);
  }

  /**
   * Reports whether a connection could see the session's value even without the library. A pool hands out a released
   * connection again, so a later checkout can ask about the statement before it.
   */
  #mayRead(connection: Connection, value: LastValue): boolean {
    const owner = this.#owners.get(value) ?? connection;
    const followsOwner = !this.checkedOut.has(owner) && connection.openedAfter >= owner.lastStatement;
    return !connection.lost.has(value) && (owner === connection || followsOwner);
  }
}
