import mysql from "mysql2";
import type { Pool as PromisePool } from "mysql2/promise";
import { instrumentMysql2, wrapMysql2Pool } from "./drivers/mysql2.js";
import type { PoolOptions } from "./drivers/pool.js";

/**
 * Makes a pool of `mysql2` or `mysql2/promise` take part in transactions, and returns it. Inside a run, all its
 * connections share that of the request's branch. Outside a run it works as before. A second call with the same pool
 * does nothing.
 */
export function wrap<P extends mysql.Pool | PromisePool>(pool: P, options: PoolOptions = {}): P {
  const hasPromises = "pool" in pool;
  instrumentMysql2(mysql);
  wrapMysql2Pool((hasPromises ? pool.pool : pool) as mysql.Pool, options);
  return pool;
}
