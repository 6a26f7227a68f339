import type { EventEmitter } from "node:events";
import type { Dialect } from "./dialect.js";
import type { AheadOutcome, QueryOptions } from "./query.js";

/** The operations that a branch needs from a wrapped connection pool. */
export interface Pool<Connection extends EventEmitter = EventEmitter> {
  dialect: Dialect;
  participant?: string;
  acquire(): Promise<Connection>;
  release(connection: Connection, discard: boolean): void;
  /** Reports whether all connections are in use, so that a checkout has to wait. */
  exhausted(): boolean;
  /** Runs a query, and returns the last column of each row. NULL is returned as "". */
  query(connection: Connection, sql: string, options?: QueryOptions): Promise<string[]>;
  /** Present if the driver can send statements in the round trip of the query that directly follows them. */
  ahead?: {
    isPossible(connection: Connection): boolean;
    send(connection: Connection, statements: readonly string[], outcome: AheadOutcome): void;
  };
}
