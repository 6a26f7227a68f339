// The error codes of the databases, as pg and mysql2 report them.

import type { ConflictKind } from "../wire/errors.js";

interface DriverError {
  severity?: string;
  code?: string;
  sqlState?: string;
  errno?: number;
}

/** Returns the SQLSTATE of an error that a database has sent, and its number in MariaDB and MySQL. */
export function codes(error: unknown): { state?: string; errno?: number } {
  const { sqlState, errno, severity, code } = (error ?? {}) as DriverError;
  return sqlState ? { state: sqlState, errno } : { state: severity && code };
}

/** By the number of MariaDB and MySQL, or else by PostgreSQL's SQLSTATE. */
const CONFLICTS: Record<string, ConflictKind> = {
  "55P03": "lock-timeout",
  "40P01": "deadlock",
  "40001": "serialization",
  1205: "lock-timeout",
  3572: "lock-timeout",
  1213: "deadlock",
  1614: "deadlock",
  1020: "serialization",
  1613: "other",
};

export function conflictOf(error: unknown): ConflictKind | undefined {
  const { state = "", errno } = codes(error);
  return CONFLICTS[errno ?? state];
}

/** Reports whether the connection has broken, or the database has ended its session. */
export function isDisconnection(error: unknown): boolean {
  const { state, errno = 0 } = codes(error);
  return !state || /^(08|57P|25P03)/.test(state) || [1317, 1927, 4031].includes(errno);
}

/** Returns the error that the database would have sent, for a rule that the library enforces in its place. */
export function databaseError(message: string, fields: DriverError): Error {
  return Object.assign(new Error(message), fields);
}
