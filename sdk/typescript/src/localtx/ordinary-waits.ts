// Lets a request outside any transaction wait before a deciding read, because it can share a handler's mutex (L20). The
// wait is short, and none of its errors reaches the application.

import { awaitWriters } from "../branch/await-writers.js";
import type { Syntax } from "../branch/dialect.js";
import { awaitUnlocked, isLocked } from "../branch/lock-probe.js";
import { listUndecided, lockingClause } from "../branch/mysql.js";
import type { Pool } from "../branch/pool.js";
import type { Query } from "../branch/query.js";
import { millis } from "../wire/names.js";
import { DecidingReads, keyOf } from "./deciding-reads.js";
import type { Repeatable } from "./read-waits.js";
import { Statement } from "./sqltext/sqltext.js";
import { lockingForm } from "./sqltext/tables.js";

/** For all reads of a request together, in ms. */
const MAX_WAIT = 1000;

/** The errors of a routine that is not set up, in PostgreSQL and in MariaDB and MySQL. */
const MISSING_ROUTINE: unknown[] = ["3F000", "42883", "ER_SP_DOES_NOT_EXIST", "ER_PROCACCESS_DENIED_ERROR"];

/** The connection on which the application is about to send a read. */
export interface OrdinaryConnection extends Repeatable {
  readonly query: Query;
  /** The BEGIN and SET TRANSACTION statements that directly precede the read. */
  readonly opening: readonly string[];
  /** In PostgreSQL, whether a transaction is open. Undefined if the driver does not say. */
  readonly isInTransaction?: boolean;
}

/** The context of such a request, if its method is not GET or HEAD. */
export class OrdinaryWaits {
  readonly isOrdinary = true;
  /** The ORM's own pool from which the request has last taken a connection, which the library does not get to see. */
  latestPool?: Pool;
  #timeLeft = MAX_WAIT;

  /** Stops the waits of any work that outlives the response. */
  end(): void {
    this.#timeLeft = 0;
  }

  /** Returns the wait that must precede a statement, if that is a deciding read. The wait never rejects. */
  plan(pool: Pool, text: string): ((connection: OrdinaryConnection) => Promise<void>) | undefined {
    const memory = DecidingReads.of(pool);
    if (!memory.hasAny || this.#timeLeft <= 0) return undefined;

    const { read } = new Statement(text, pool.dialect.syntax);
    const tables = read ? [...memory.targets(keyOf(read.shape(), false)).keys()] : [];
    if (!read || tables.length === 0) return undefined;

    return async (connection) => {
      const since = performance.now();
      const limit = millis(this.#timeLeft);
      const skipped = memory.abandoned;
      try {
        if (pool.dialect.syntax === "postgres") {
          const waitFor = { read: text.slice(0, read.end), parameters: connection.parameters, tables, limit, skipped };
          const undecided = await undoingErrors(connection, () => awaitWriters(connection.query, waitFor));
          memory.abandon(undecided.map(({ branch }) => branch));
        } else {
          memory.abandon(await waitInMysql(pool, connection, text, since + limit));
        }
      } catch (error) {
        if (MISSING_ROUTINE.includes(Object(error).code)) memory.forget();
      }
      this.#timeLeft -= performance.now() - since;
    };
  }
}

/** Reports whether the statements have begun a transaction, and done nothing else. */
function onlyBegins(opening: readonly string[], syntax: Syntax): boolean {
  const commands = opening.map((text) => new Statement(text, syntax).control?.command);
  return commands.includes("BEGIN") && !commands.includes(undefined);
}

/** Runs a wait in PostgreSQL, so that an error leaves the application's transaction as it was. */
async function undoingErrors<T>(connection: OrdinaryConnection, wait: () => Promise<T>): Promise<T> {
  const { query, opening, isInTransaction } = connection;
  if (isInTransaction && onlyBegins(opening, "postgres")) {
    return wait().catch(async (error) => {
      for (const statement of ["ROLLBACK", ...opening]) await query(statement);
      throw error;
    });
  }

  const hasSavepoint =
    isInTransaction !== false &&
    (await query("SAVEPOINT concordat_wait").then(
      () => true,
      () => false, // there is no transaction, or it has failed already
    ));
  if (!hasSavepoint) return wait();

  try {
    const result = await wait();
    await query("RELEASE SAVEPOINT concordat_wait");
    return result;
  } catch (error) {
    await query("ROLLBACK TO SAVEPOINT concordat_wait; RELEASE SAVEPOINT concordat_wait");
    throw error;
  }
}

/** Returns the branches that stayed undecided. */
async function waitInMysql(
  pool: Pool,
  { query, sendAs, opening }: OrdinaryConnection,
  text: string,
  deadline: number,
): Promise<string[]> {
  const send = async () => sendAs?.(lockingForm(text, lockingClause(pool)));

  // The driver does not know whether a transaction is in progress. The server refuses SET TRANSACTION in that case, so
  // the rollback can never undo the application's work.
  const probe = { query, send, begin: "SET TRANSACTION READ ONLY", rollBack: "ROLLBACK AND NO CHAIN" };
  const awaited = (undecided: string[]) => DecidingReads.of(pool).withoutAbandoned(undecided);
  const patience = { list: listUndecided(pool), deadline, awaited };
  if (opening.length === 0) return (await isLocked(probe)) ? awaitUnlocked(probe, patience) : [];

  // A new transaction has nothing to lose but its mode and its snapshot.
  if (!onlyBegins(opening, "mysql") || /snapshot/i.test(opening.join())) return [];
  if (!(await isLocked({ query, send, rollBack: "ROLLBACK AND CHAIN" }))) return [];
  try {
    await query(probe.rollBack);
    return await awaitUnlocked(probe, patience);
  } finally {
    for (const statement of opening) await query(statement);
  }
}
