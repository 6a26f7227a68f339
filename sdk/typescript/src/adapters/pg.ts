import pg from "pg";
import { instrumentPg, wrapPgPool } from "./drivers/pg.js";
import type { PoolOptions } from "./drivers/pool.js";

/**
 * Makes a `pg` pool participate in transactions, and returns the same pool. In a transaction, all clients that a
 * request checks out share one real connection. Outside a transaction, the pool works as before. Wrapping a pool twice
 * has no effect.
 */
export function wrap<P extends pg.Pool>(pool: P, options: PoolOptions = {}): P {
  instrumentPg(pg);

  // The pool may come from a second copy of the driver, for example in a bundle.
  const { Client, constructor: Pool } = Object(pool);
  if (Client && !(pool instanceof pg.Pool)) instrumentPg({ Client, Pool });

  wrapPgPool(pool, options);
  return pool;
}
