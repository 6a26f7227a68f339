import type { EventEmitter } from "node:events";
import { instrumentMysql2, mysql2Driver } from "./mysql2.js";
import { instrumentPg, pgDriver } from "./pg.js";
import { type Driver, type JoinedPool, join, type PoolOptions } from "./pool.js";

/** The pool of an ORM, with connections to one database. */
export interface CustomPool<Connection> {
  /** The module `pg` or `mysql2` that the ORM has loaded. The connections of `mysql2/promise` do not work. */
  driver: object;
  /** The most connections that it opens, or Infinity. Holds may take three quarters of them. */
  size: number;
  acquire(): Promise<Connection>;
  /** With discard, it must close the connection at once, also during a statement. */
  release(connection: Connection, discard: boolean): void;
  /** Reports whether a request waits because all connections are in use. */
  exhausted(): boolean;
}

/**
 * Lets such a pool take part in transactions. Make the ORM ask the result before it asks its pool.
 *
 * @experimental This is part of the API for adapters, which is unstable: a minor release may change it.
 */
export function joinPool<Connection extends object>(
  pool: CustomPool<Connection>,
  options: PoolOptions = {},
): JoinedPool<Connection> {
  const driver = driverOf(pool.driver);
  return join(driver, pool as CustomPool<Connection & EventEmitter>, options) as JoinedPool<Connection & EventEmitter>;
}

function driverOf(module: object): Driver<EventEmitter> {
  if ("Client" in module && "DatabaseError" in module) {
    instrumentPg(module as typeof import("pg"));
    return pgDriver;
  }
  if ("createConnectionPromise" in module) {
    instrumentMysql2(module);
    return mysql2Driver;
  }
  throw new TypeError("the driver of the pool must be the module pg or mysql2");
}
