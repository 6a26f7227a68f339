import type { EventEmitter } from "node:events";
import { mysql2Driver } from "./mysql2.js";
import { pgDriver } from "./pg.js";
import { type Driver, type JoinedPool, join, type PoolOptions } from "./pool.js";

/** The pool of an ORM, with connections to one database. */
export interface CustomPool<Connection> {
  /** A connection is a `Client` of pg, or a `Connection` of mysql2 with callbacks. */
  driver: "pg" | "mysql2";
  acquire(): Promise<Connection>;
  /** With discard, it must close the connection at once, also during a statement. */
  release(connection: Connection, discard: boolean): void;
  /** Reports whether somebody waits because all connections are in use. */
  exhausted(): boolean;
}

/** Lets such a pool take part in transactions. Make the ORM ask the result before it asks its pool. */
export function joinPool<Connection extends object>(
  pool: CustomPool<Connection>,
  options: PoolOptions = {},
): JoinedPool<Connection> {
  const driver: Driver<EventEmitter> | undefined = { pg: pgDriver, mysql2: mysql2Driver }[pool.driver];
  if (!driver) throw new TypeError(`the driver must be pg or mysql2, got ${pool.driver}`);

  return join(driver, pool as CustomPool<Connection & EventEmitter>, options) as JoinedPool<Connection & EventEmitter>;
}
