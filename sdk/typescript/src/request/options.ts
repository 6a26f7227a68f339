import type { IsolationLevel } from "../branch/isolation.js";

/** How the requests of a route take part. As options of the service, these apply to all its routes. */
export interface RouteOptions {
  /**
   * Without this option, a request in a transaction is refused with status 403.
   *
   * - `accept`: join the caller's transaction, if there is one.
   * - `require`: also answer 400 to a request without one.
   * - `ignore`: serve every request as if it had none. It is for a route that only handles a gateway's subrequests, such
   *   as those of nginx's `auth_request`.
   */
  incoming?: "accept" | "require" | "ignore";
  /**
   * The isolation level in a caller's transaction. By default, the request's first statement fixes it.
   *
   * Only a route with "serializable" joins a serializable transaction. Ordinary requests keep their level, so in
   * PostgreSQL, move every writer of the route's tables to SERIALIZABLE before you declare it.
   */
  isolation?: IsolationLevel;
  /**
   * Lets a request run beside other work of its transaction in the same database, as when two services share one. It is
   * like calling `independent()` first in the handler, and has the same risks. The other work must declare it too.
   * A serializable transaction that calls such a route fails with `rollback-only`.
   */
  independent?: boolean;
}

export interface ServiceOptions extends RouteOptions {
  /**
   * The routes that take part, by pattern such as `"POST /bookings"` or `"/orders/*"`. The first that matches applies.
   * A pattern has the whole path, with any prefix of a router. `*` also matches slashes. Case, and trailing or repeated
   * slashes, do not count.
   */
  routes?: Record<string, RouteOptions>;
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
