// The TypeORM adapter. It wraps the driver's pool, so that TypeORM's transactions become savepoints in the distributed
// transaction. A TypeORM commit is then no longer final, so the adapter also postpones commit events until the global
// commit, and keeps uncommitted rows out of the query cache.

import type { DataSource, EntityManager, QueryRunner } from "typeorm";
import type { MysqlDriver } from "typeorm/driver/mysql/MysqlDriver.js";
import type { PostgresDriver } from "typeorm/driver/postgres/PostgresDriver.js";
import { followTransaction } from "../request/callback.js";
import { current, waitForCallbacks } from "../request/context.js";
import { namedText } from "../wire/errors.js";
import { instrumentMysql2, wrapMysql2Pool } from "./drivers/mysql2.js";
import { instrumentPg, wrapPgPool } from "./drivers/pg.js";
import { drainBefore, type PoolOptions } from "./drivers/pool.js";
import { checkVersion } from "./versions.js";
import { markWrapped, overridden } from "./wrapped.js";

/**
 * Makes a `postgres`, `mysql` or `mariadb` DataSource participate in transactions, and returns the same DataSource. You
 * can initialize it before or after wrapping it. With the `strict` option, initialize it inside `outside()`.
 * Support for MariaDB is experimental.
 *
 * In a transaction, subscribers receive `afterTransactionCommit` only after the global commit, or
 * `afterTransactionRollback` if the run rolls back. Both events carry the query runner that made the local commit. By
 * then, that runner uses a different connection. Transactions bypass the query cache.
 *
 * @throws {TypeError} if the database type, the TypeORM version or the driver version is not supported, or if the
 * DataSource uses replication
 */
export function wrap(dataSource: DataSource, options: PoolOptions = {}): DataSource {
  checkVersion("typeorm");
  const { type, replication } = dataSource.options as { type: string; replication?: unknown };
  if (!["postgres", "mysql", "mariadb"].includes(type) || replication) {
    throw new TypeError(
      namedText("cannot-wrap", `the DataSource must be postgres, mysql or mariadb, without replication; got ${type}`),
    );
  }

  const driver = dataSource.driver as PostgresDriver | MysqlDriver;
  if ("postgres" in driver) instrumentPg(driver.postgres);
  else instrumentMysql2(driver.mysql);
  if (!markWrapped(dataSource)) return dataSource;

  // Wrap the pool lazily, because each initialize() creates a new one.
  const obtain = overridden(driver, "obtainMasterConnection");
  driver.obtainMasterConnection = () => {
    if ("postgres" in driver && driver.master) wrapPgPool(driver.master, options);
    if ("mysql" in driver && driver.pool) wrapMysql2Pool(driver.pool, options);
    return obtain();
  };

  const createQueryRunner = overridden(dataSource, "createQueryRunner");
  dataSource.createQueryRunner = (mode) => {
    const runner = createQueryRunner(mode);
    postponeCommitEvent(dataSource, runner);
    return runner;
  };

  const createEntityManager = overridden(dataSource, "createEntityManager");
  dataSource.createEntityManager = (runner) => followTransactions(createEntityManager(runner));
  followTransactions(dataSource.manager);

  bypassCache(dataSource);
  drainBefore(dataSource, "destroy", waitForCallbacks);
  return dataSource;
}

/**
 * Makes `afterCommit` and `afterRollback` wait for the enclosing `manager.transaction()` when no Concordat transaction
 * is active.
 */
function followTransactions(manager: EntityManager): EntityManager {
  const begin = overridden(manager, "transaction") as (...args: unknown[]) => Promise<never>;
  manager.transaction = (...args: unknown[]) =>
    followTransaction(begin, args, Boolean(manager.queryRunner?.isTransactionActive));
  return manager;
}

/**
 * Bypasses the query cache in a run, because the run must read its own writes without exposing them to other requests.
 */
function bypassCache({ queryResultCache: cache }: DataSource): void {
  if (!cache) return;
  const get = overridden(cache, "getFromCache");
  const store = overridden(cache, "storeInCache");

  cache.getFromCache = async (...args) => (current() ? undefined : get(...args));
  cache.storeInCache = async (...args) => (current() ? undefined : store(...args));
}

type EndEvent = "AfterTransactionCommit" | "AfterTransactionRollback";

/** In a distributed transaction, turns a query runner's commit event into callbacks that wait for the real outcome. */
function postponeCommitEvent(dataSource: DataSource, runner: QueryRunner): void {
  const { broadcaster } = runner;
  const broadcastNow = overridden(broadcaster, "broadcastAfterTransactionCommitEvent");

  broadcaster.broadcastAfterTransactionCommitEvent = (result) => {
    const request = current();
    if (!request) return broadcastNow(result);

    // TypeORM also fires this event when a savepoint is released, although the outer transaction may still roll back.
    // In that case, tie the callback to the open local transactions (`openScopes`), so that it is cancelled if one of
    // them rolls back.
    const { data, isTransactionActive: isSavepoint } = runner;
    const later = (event: EndEvent) => () => broadcastLater(dataSource, runner, data, event);

    if (dataSource.subscribers.some((subscriber) => subscriber.afterTransactionCommit)) {
      request.effects.addCallback(
        later("AfterTransactionCommit"),
        "commit",
        isSavepoint ? request.turns.openScopes : [],
      );
    }
    // Fire the rollback event only once, for the whole transaction.
    if (!isSavepoint && dataSource.subscribers.some((subscriber) => subscriber.afterTransactionRollback)) {
      request.effects.addCallback(later("AfterTransactionRollback"), "rollback", []);
    }
  };
}

/**
 * Fires a deferred event on the original query runner, which subscribers use to identify the transaction and to run
 * queries. That runner no longer has the branch's connection and has usually been released, so it borrows a new
 * runner's connection during the event.
 */
async function broadcastLater(
  dataSource: DataSource,
  runner: QueryRunner,
  data: QueryRunner["data"],
  event: EndEvent,
): Promise<void> {
  const lender = dataSource.createQueryRunner();
  const before = { connect: runner.connect, data: runner.data, isReleased: runner.isReleased };
  Object.assign(runner, { connect: () => lender.connect(), data, isReleased: false });

  try {
    await runner.broadcaster.broadcast(event);
  } finally {
    Object.assign(runner, before, { isReleased: before.isReleased || runner.isReleased });
    await lender.release();
  }
}
