// An example of an adapter for an ORM with a pool of its own: Sequelize 6, with pg or mysql2.

import { afterCommit, inTransaction, type PoolOptions } from "concordat";
import { joinPool } from "concordat/adapter";
import { type Sequelize, Transaction } from "sequelize";

interface PrivateParts {
  lib?: object;
  pool?: { waiting: number; using: number; maxSize: number };
}

/** Makes a Sequelize instance take part in transactions. */
export function wrap(sequelize: Sequelize, options?: PoolOptions): Sequelize {
  if (sequelize.config.replication) throw new TypeError("this adapter does not route reads to replicas");

  const manager = sequelize.connectionManager;
  const { lib, pool } = manager as unknown as PrivateParts;
  if (!lib || !pool) throw new TypeError("this adapter needs Sequelize 6");

  const get = manager.getConnection.bind(manager);
  const release = manager.releaseConnection.bind(manager);
  const destroy = manager.destroyConnection.bind(manager);

  const joined = joinPool<{ destroy?(): void }>(
    {
      driver: lib,
      size: pool.maxSize,
      async acquire() {
        if (sequelize.hasHook("afterPoolAcquire" as never))
          throw new TypeError("a transaction would run afterPoolAcquire only once; use afterConnect");
        return get({ type: "write" });
      },
      exhausted: () => pool.waiting > 0 && pool.using >= pool.maxSize,
      release(connection, discard) {
        if (!discard) return release(connection);
        connection.destroy?.(); // Sequelize would let mysql2 finish its statement first
        destroy(connection).catch(() => {});
      },
    },
    options,
  );

  manager.getConnection = (options) => joined.acquire() ?? get(options);
  manager.releaseConnection = (connection) => {
    if (!joined.release(connection)) release(connection);
  };
  manager.destroyConnection = async (connection) => {
    if (!joined.release(connection, true)) await destroy(connection);
  };

  const close = sequelize.close.bind(sequelize);
  sequelize.close = async () => {
    await joined.drain();
    await close();
  };
  return sequelize;
}

// Sequelize's own hook must wait for the global commit.
const afterLocalCommit = Transaction.prototype.afterCommit;
Transaction.prototype.afterCommit = function (hook) {
  if (inTransaction()) void afterCommit(() => hook(this));
  else afterLocalCommit.call(this, hook);
};
