import type { DataSource, EntityManager, QueryRunner } from "typeorm";
import type { MysqlDriver } from "typeorm/driver/mysql/MysqlDriver.js";
import type { PostgresDriver } from "typeorm/driver/postgres/PostgresDriver.js";
import { followTransaction } from "../request/callback.js";
import { current, waitForCallbacks } from "../request/context.js";
import { instrumentMysql2, wrapMysql2Pool } from "./drivers/mysql2.js";
import { instrumentPg, wrapPgPool } from "./drivers/pg.js";
import { drainBefore, type PoolOptions } from "./drivers/pool.js";
import { checkVersion } from "./versions.js";
import { markWrapped } from "./wrapped.js";

/**
 * Makes a DataSource of the type `postgres`, `mysql` or `mariadb` take part in transactions, and returns it. It may be
 * initialized before or afterwards. If it is strict, initialize it in `outside`.
 *
 * Inside a run, `afterTransactionCommit` of a subscriber waits for the global commit. If the run rolls back instead, the
 * subscriber gets `afterTransactionRollback`. Both events have the query runner that has committed, which then has
 * another connection. The query cache is neither read nor filled.
 *
 * @throws {TypeError} for another type, for replication, or for an unsupported version of TypeORM or its driver
 */
export function wrap(dataSource: DataSource, options: PoolOptions = {}): DataSource {
  checkVersion("typeorm");
  const { type, replication } = dataSource.options as { type: string; replication?: unknown };
  if (!["postgres", "mysql", "mariadb"].includes(type) || replication) {
    throw new TypeError(`the DataSource must be postgres, mysql or mariadb, without replication; got ${type}`);
  }

  const driver = dataSource.driver as PostgresDriver | MysqlDriver;
  if ("postgres" in driver) instrumentPg(driver.postgres);
  else instrumentMysql2(driver.mysql);
  if (!markWrapped(dataSource)) return dataSource;

  // Each initialize() creates a new pool.
  const obtain = driver.obtainMasterConnection.bind(driver);
  driver.obtainMasterConnection = () => {
    if ("postgres" in driver && driver.master) wrapPgPool(driver.master, options);
    if ("mysql" in driver && driver.pool) wrapMysql2Pool(driver.pool, options);
    return obtain();
  };

  const createQueryRunner = dataSource.createQueryRunner.bind(dataSource);
  dataSource.createQueryRunner = (mode) => {
    const runner = createQueryRunner(mode);
    postponeCommitEvent(dataSource, runner);
    return runner;
  };

  const createEntityManager = dataSource.createEntityManager.bind(dataSource);
  dataSource.createEntityManager = (runner) => followTransactions(createEntityManager(runner));
  followTransactions(dataSource.manager);

  bypassCache(dataSource);
  drainBefore(dataSource, "destroy", waitForCallbacks);
  return dataSource;
}

/** Outside a run, makes the callbacks inside `manager.transaction()` wait for its end. */
function followTransactions(manager: EntityManager): EntityManager {
  const begin = manager.transaction.bind(manager) as (...args: unknown[]) => Promise<never>;
  manager.transaction = (...args: unknown[]) =>
    followTransaction(begin, args, Boolean(manager.queryRunner?.isTransactionActive));
  return manager;
}

/** A run must read its own writes, and other requests must not see those before the commit. */
function bypassCache({ queryResultCache: cache }: DataSource): void {
  if (!cache) return;
  const get = cache.getFromCache.bind(cache);
  const store = cache.storeInCache.bind(cache);

  cache.getFromCache = async (...args) => (current() ? undefined : get(...args));
  cache.storeInCache = async (...args) => (current() ? undefined : store(...args));
}

type EndEvent = "AfterTransactionCommit" | "AfterTransactionRollback";

function postponeCommitEvent(dataSource: DataSource, runner: QueryRunner): void {
  const { broadcaster } = runner;
  const broadcastNow = broadcaster.broadcastAfterTransactionCommitEvent.bind(broadcaster);

  broadcaster.broadcastAfterTransactionCommitEvent = (result) => {
    const request = current();
    if (!request) return broadcastNow(result);

    // TypeORM also announces the release of a savepoint, which the transaction around it may still roll back.
    const { data, isTransactionActive: isSavepoint } = runner;
    const later = (event: EndEvent) => () => broadcastLater(dataSource, runner, data, event);

    if (dataSource.subscribers.some((subscriber) => subscriber.afterTransactionCommit)) {
      request.effects.addCallback(
        later("AfterTransactionCommit"),
        "commit",
        isSavepoint ? request.turns.openScopes : [],
      );
    }
    // A rollback is announced once, for the whole transaction.
    if (!isSavepoint && dataSource.subscribers.some((subscriber) => subscriber.afterTransactionRollback)) {
      request.effects.addCallback(later("AfterTransactionRollback"), "rollback", []);
    }
  };
}

/**
 * Subscribers recognize a transaction by its query runner, and may query through it. By the end of the run it has lost
 * the branch's connection, and is usually released. So it borrows the connection of a new runner for the event.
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
