export interface QueryOptions {
  /** The parameters, in PostgreSQL. */
  values?: unknown[];
  /** Returns all columns of each row, joined by tabs. */
  allColumns?: boolean;
}

/** `Pool.query` on one connection. */
export type Query = (sql: string, options?: QueryOptions) => Promise<string[]>;

/** Learns the outcome of statements that were sent ahead of a query, before that query's own. */
export interface AheadOutcome {
  succeeded(): void;
  /** The server skips the query. `error` is undefined if the connection has ended without one. */
  failed(error: unknown): void;
}
