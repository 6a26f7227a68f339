// The Knex adapter. Knex manages connections in its own pool, so the adapter overrides the methods that acquire and
// release them. During a Concordat transaction, all of a request's queries then share one connection. The adapter also
// observes ordinary Knex transactions, so that `afterCommit` works in those too.

import type { Knex } from "knex";
import { OrdinaryTransaction, trackCallbacks } from "../request/callback.js";
import { current } from "../request/context.js";
import { withoutContext } from "../support/storage.js";
import { namedText } from "../wire/errors.js";
import { joinPool } from "./drivers/custom.js";
import { checkNotReplaced, drainBefore, type PoolOptions } from "./drivers/pool.js";
import { checkVersion } from "./versions.js";
import { markWrapped, overridden, ownerOf, pooledConnections, wrapped } from "./wrapped.js";

interface Connection {
  /** The flag with which Knex marks a connection that its pool must not reuse. */
  __knex__disposed?: boolean;
  /** Exists only on mysql2 connections. */
  destroy(): void;
}

/**
 * Makes a Knex instance participate in transactions, and returns the same instance. Its client must be `pg` or
 * `mysql2`. Wrapping an instance twice has no effect.
 */
export function wrap<K extends Pick<Knex, "client">>(knex: K, options: PoolOptions = {}): K {
  checkVersion("knex");
  const { client } = knex;
  if (!["pg", "mysql2"].includes(client.driverName)) {
    throw new TypeError(namedText("cannot-wrap", `the Knex client must be pg or mysql2, got ${client.driverName}`));
  }
  if (wrapped.has(client)) return knex;
  checkNotReplaced(client, "acquireConnection");

  const postgres = client.driverName === "pg";
  const acquireConnection = overridden(client, "acquireConnection");
  const acquire = async () => {
    const connection = await acquireConnection();

    // Mark the connection as belonging to a wrapped pool. If the application keeps the connection and later uses it
    // inside a Concordat transaction, the library can then reject its statements.
    pooledConnections.set(connection, { statements: 0 });
    return connection;
  };
  const release = overridden(client, "releaseConnection");

  const joined = joinPool<Connection>(
    {
      driver: client.driver,
      size: client.pool?.max,
      acquire,
      // A checkout has to wait if there are more waiters than connections being opened.
      exhausted: () => client.pool?.numPendingAcquires() > client.pool?.numPendingCreates(),
      release(connection, discard) {
        if (discard) {
          // Close the connection now. Knex would wait until the next checkout, leaving the locks held.
          connection.__knex__disposed = true;
          if (postgres) client.destroyRawConnection(connection).catch(() => {});
          else connection.destroy();
        }
        release(connection);
      },
    },
    options,
  );

  // `joined` handles checkouts during a Concordat transaction, and leaves all others to Knex's pool.
  client.acquireConnection = () => joined.acquire() ?? withoutContext(acquire);
  client.releaseConnection = async (connection: Connection) => {
    if (!joined.release(connection)) await withoutContext(() => release(connection));
  };
  followTransactions(client);
  drainBefore(client, "destroy", joined.drain);
  markWrapped(client);
  return knex;
}

/**
 * Makes `afterCommit` and `afterRollback` wait for the enclosing `knex.transaction()` when no Concordat transaction is
 * active.
 */
function followTransactions(client: Knex.Client, { areSavepoints = false } = {}): void {
  const owner = ownerOf(client, "transaction");

  // `withUserParams` copies this method to a clone of the client, which must remain its receiver.
  client.transaction = function (work: (trx: Knex.Transaction) => unknown, config, outer) {
    if (current()) return owner.transaction.call(this, work, config, outer);

    const transaction = new OrdinaryTransaction(areSavepoints);
    const followed = (trx: Knex.Transaction) => {
      // A transaction that is nested in this one is a savepoint.
      followTransactions(trx.client, { areSavepoints: true });

      // Watch for rollbacks directly, because the transaction's promise also resolves after trx.rollback().
      let isRolledBack = false;
      const rollBack = trx.rollback;
      trx.rollback = (error) => {
        isRolledBack ||= !trx.isCompleted();
        return rollBack(error);
      };

      // If the promise rejects without a rollback, as it does after a failed COMMIT, the outcome is unknown and no
      // callback runs.
      const end = (ending?: "commit") => trackCallbacks(transaction.end(isRolledBack ? "rollback" : ending));
      trx.executionPromise.then(
        () => end("commit"),
        () => end(),
      );
      return transaction.run(() => work(trx));
    };
    return owner.transaction.call(this, followed, config, outer);
  };
}
