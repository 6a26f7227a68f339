import mysql from "mysql2";
import type { Pool as PromisePool } from "mysql2/promise";
import { instrumentMysql2, wrapMysql2Pool } from "./drivers/mysql2.js";
import type { PoolOptions } from "./drivers/pool.js";

/**
 * Makes a `mysql2` or `mysql2/promise` pool participate in transactions, and returns the same pool. In a transaction,
 * all connections that a request checks out share one real connection. Outside a transaction, the pool works as before.
 * Wrapping a pool twice has no effect.
 */
export function wrap<P extends mysql.Pool | PromisePool>(pool: P, options: PoolOptions = {}): P {
  const hasPromises = "pool" in pool;
  instrumentMysql2(mysql);
  wrapMysql2Pool((hasPromises ? pool.pool : pool) as mysql.Pool, options);
  return pool;
}
