import pg from "pg";
import { instrumentPg, wrapPgPool } from "./drivers/pg.js";
import type { PoolOptions } from "./drivers/pool.js";

/**
 * Makes a pool take part in transactions, and returns it. Inside a run, all its clients share the connection of the
 * request's branch. Outside a run it works as before. A second call with the same pool does nothing.
 */
export function wrap<P extends pg.Pool>(pool: P, options: PoolOptions = {}): P {
  instrumentPg(pg);
  wrapPgPool(pool, options);
  return pool;
}
