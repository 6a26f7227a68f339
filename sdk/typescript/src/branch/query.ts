export interface QueryOptions {
  /** The parameters, in PostgreSQL. */
  values?: unknown[];
  /** Returns all columns of each row, joined by tabs. */
  allColumns?: boolean;
}

/** `Pool.query` on one connection. */
export type Query = (sql: string, options?: QueryOptions) => Promise<string[]>;
