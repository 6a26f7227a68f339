import { checkIsolation, type IsolationLevel } from "./sql/control.js";

/** The options that a route can override. */
export interface RouteOptions {
  /**
   * - `accept`, the default: join the caller's transaction, if there is one.
   * - `require`: also answer 400 to a request without one.
   * - `refuse`: answer 403 to a request with one. Use it where a handler begins a transaction that it must decide alone.
   */
  incoming?: "accept" | "require" | "refuse";
  /** The isolation level in a caller's transaction. By default, the request's first statement fixes it. */
  isolation?: IsolationLevel;
  /**
   * Lets a POST, PUT, PATCH or DELETE succeed although it has used no wrapped pool and made no call. By default that
   * fails the run, because the handler's work has probably escaped the transaction.
   */
  allowNoWork?: boolean;
}

export interface ServiceOptions extends RouteOptions {
  /** The keys shared with callers, each of at least 32 characters. The default is CONCORDAT_SIGNING_KEYS. */
  signingKeys?: readonly string[];
  /** The longest that a caller may keep this service's locks: 1 to 60000 ms, which is the default. */
  maxTimeout?: number;
  /**
   * Lets a transaction with the option `hold` call this service several times. 1 to 64 of `[A-Za-z0-9._-]`: the same in
   * all replicas, and different from the names of other services.
   */
  serviceName?: string;
  /**
   * How many connections of each pool may be held between calls. The default is three quarters of the pool's size, or 8
   * if that has no limit. 0 turns holding off: the service then prepares after each call.
   */
  maxHolds?: number;
}

export function mergeOptions(base: RouteOptions, route: RouteOptions): RouteOptions {
  const { incoming = base.incoming, isolation = base.isolation, allowNoWork = base.allowNoWork } = route;

  // A misspelled "refuse" must not accept.
  if (incoming !== undefined && !["accept", "require", "refuse"].includes(incoming)) {
    throw new TypeError(`incoming must be "accept", "require" or "refuse"; got "${incoming}"`);
  }
  checkIsolation(isolation);
  return { incoming, isolation, allowNoWork };
}
