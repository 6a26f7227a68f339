// Support for ORMs such as Knex and Sequelize, which manage connections in a pool of their own. There is no `pg` or
// `mysql2` pool to wrap, so the ORM's adapter describes its pool with the interface below, and lets the library
// intercept each checkout.

import type { EventEmitter } from "node:events";
import { namedText } from "../../wire/errors.js";
import { instrumentMysql2, mysql2Driver } from "./mysql2.js";
import { instrumentPg, pgDriver } from "./pg.js";
import { type Driver, type JoinedPool, join, type PoolOptions } from "./pool.js";

/** An ORM's own pool of connections to one database. */
export interface CustomPool<Connection> {
  /** The `pg` or `mysql2` module that the ORM has loaded. Connections from `mysql2/promise` are not supported. */
  driver: object;
  /**
   * The maximum number of connections, or Infinity. By default, up to three quarters of them may be taken by holds,
   * which keep a database transaction open between calls.
   */
  size: number;
  acquire(): Promise<Connection>;
  /** Releases a connection. If `discard` is true, it must be closed immediately, even during a statement. */
  release(connection: Connection, discard: boolean): void;
  /** Reports whether all connections are in use, so that a checkout has to wait. */
  exhausted(): boolean;
}

/**
 * Lets an ORM's own pool participate in transactions. Make the ORM try the returned object first whenever it acquires
 * or releases a connection, and fall back to its own pool if that object does not handle the operation.
 *
 * @experimental The adapter API is unstable, and may change in any release.
 */
export function joinPool<Connection extends object>(
  pool: CustomPool<Connection>,
  options: PoolOptions = {},
): JoinedPool<Connection> {
  const driver = driverOf(pool.driver);
  return join(driver, pool as CustomPool<Connection & EventEmitter>, options) as JoinedPool<Connection & EventEmitter>;
}

/** Recognizes the `pg` or `mysql2` module by its exports, patches it, and returns the library's adapter for it. */
function driverOf(module: object): Driver<EventEmitter> {
  if ("Client" in module && "DatabaseError" in module) {
    instrumentPg(module as typeof import("pg"));
    return pgDriver;
  }
  if ("createConnectionPromise" in module) {
    instrumentMysql2(module);
    return mysql2Driver;
  }
  throw new TypeError(namedText("cannot-wrap", "the pool's driver must be the pg or mysql2 module"));
}
