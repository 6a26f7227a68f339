import type { EventEmitter } from "node:events";
import type { Dialect } from "./dialect.js";

/** A wrapped pool, as a branch needs it. */
export interface Pool<Connection extends EventEmitter = EventEmitter> {
  dialect: Dialect;
  participant?: string;
  acquire(): Promise<Connection>;
  release(connection: Connection, discard: boolean): void;
  /** Reports whether a request waits because all connections are in use. */
  exhausted(): boolean;
  /** Returns the last column of each row. NULL is "". */
  query(connection: Connection, sql: string): Promise<string[]>;
}
