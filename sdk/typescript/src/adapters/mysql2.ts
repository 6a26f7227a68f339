import mysql from "mysql2";
import type { Pool as PromisePool } from "mysql2/promise";
import { namedText } from "../wire/errors.js";
import { instrumentMysql2, wrapMysql2Pool } from "./drivers/mysql2.js";
import type { PoolOptions } from "./drivers/pool.js";

/**
 * Makes a `mysql2` or `mysql2/promise` pool participate in transactions, and returns the same pool. In a transaction,
 * all connections that a request checks out share one real connection. Outside a transaction, the pool works as before.
 * Wrapping a pool twice has no effect. Throws a TypeError if the pool comes from a second copy of `mysql2`.
 */
export function wrap<P extends mysql.Pool | PromisePool>(pool: P, options: PoolOptions = {}): P {
  const core = ("pool" in pool ? pool.pool : pool) as mysql.Pool;
  instrumentMysql2(mysql);

  // Only the imported copy of the driver is patched, and a pool does not expose the classes of its own copy.
  const isFromImportedCopy = core instanceof Reflect.get(mysql, "Pool");
  if ("releaseConnection" in core && !isFromImportedCopy) {
    throw new TypeError(
      namedText(
        "cannot-wrap",
        "the pool comes from another copy of mysql2 than the one that concordat imports, so its statements " +
          "could escape a transaction; install only one version, and bundle both packages or neither. " +
          "In Next.js, list both in serverExternalPackages",
      ),
    );
  }
  wrapMysql2Pool(core, options);
  return pool;
}
