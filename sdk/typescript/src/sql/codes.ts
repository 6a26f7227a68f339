// The error codes of the databases, as pg and mysql2 report them.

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

export function isLockTimeout(error: unknown): boolean {
  const { state, errno } = codes(error);
  return state === "55P03" || errno === 1205 || errno === 3572;
}

/** Reports a lock timeout, a deadlock or a serialization failure. */
export function isConflict(error: unknown): boolean {
  if (isLockTimeout(error)) return true;

  const { state = "", errno } = codes(error);
  return errno ? [1020, 1213, 1613, 1614].includes(errno) : ["40P01", "40001"].includes(state);
}

/** Returns the error that the database would have sent, for a rule that the library enforces in its place. */
export function databaseError(message: string, fields: DriverError): Error {
  return Object.assign(new Error(message), fields);
}
