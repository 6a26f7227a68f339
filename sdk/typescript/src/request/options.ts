// The options of the middleware, shared by all web frameworks. A caller that includes a route in its transaction
// decides whether the route's writes commit, so each route must opt in.

import type { IsolationLevel } from "../branch/isolation.js";

/** Options that control how a route participates in transactions. Service-level values apply to all routes. */
export interface RouteOptions {
  /**
   * How the route treats transactions. If this is unset, transactional requests are rejected with status 403.
   *
   * - `accept`: join the caller's transaction, if there is one.
   * - `require`: like `accept`, but reject requests without a transaction with status 400.
   * - `ignore`: serve every request outside the transaction. This is intended for routes that only handle a gateway's
   *   subrequests, such as nginx's `auth_request`.
   */
  incoming?: "accept" | "require" | "ignore";
  /**
   * The isolation level to use in a caller's transaction. By default, the request's first statement determines it.
   *
   * A route can join a serializable transaction only if it declares "serializable". The option does not affect requests
   * outside a transaction. PostgreSQL detects serialization conflicts only between SERIALIZABLE transactions, so in
   * that database you must move all code that writes to the route's tables to SERIALIZABLE before you declare that
   * level.
   */
  isolation?: IsolationLevel;
  /**
   * Allows a request to use a database that its transaction already uses, as when two services share one. This is
   * equivalent to calling `independent()` at the start of the handler, and carries the same risks, such as lost
   * updates. The transaction's other work in that database must be declared independent too. A serializable transaction
   * that calls an independent route fails with `rollback-only`.
   */
  independent?: boolean;
  /**
   * Set this to false to stop the route's reads from waiting for undecided transactions. A read that decides a write
   * normally waits until the rows are final, so that code under a mutex stays correct. A route that locks those rows
   * with SELECT FOR UPDATE, or checks a version, does not need that.
   */
  readWaits?: boolean;
  /**
   * Lets a transaction commit without the writes that the handler committed, or made through its own calls, before it
   * responded with a 4xx status. Such writes are always rolled back. By default, the caller then receives the response,
   * but cannot commit.
   */
  discardDeclinedWrites?: boolean;
}

export interface ServiceOptions extends RouteOptions {
  /**
   * The participating routes, keyed by patterns such as `"POST /bookings"` or `"/orders/*"`. The first match applies.
   * Patterns must include the full path, with any router prefix, and `*` also matches slashes. Matching ignores case,
   * trailing slashes and repeated slashes.
   */
  routes?: Record<string, RouteOptions>;
  /** The keys shared with callers, each at least 32 characters long. Defaults to CONCORDAT_SIGNING_KEYS. */
  signingKeys?: readonly string[];
  /** The longest time for which a caller may hold locks in this service: 1 to 60000 ms. Defaults to 60000. */
  maxTimeout?: number;
  /**
   * The service's name. It is required for transactions with the `hold` option, in which the service keeps its database
   * transaction open between calls. Use 1 to 64 characters from `[A-Za-z0-9._-]`. The name must be the same in all
   * replicas, and unique among services.
   */
  serviceName?: string;
  /**
   * The maximum number of connections per pool that may be held between calls. Defaults to three quarters of the pool's
   * size, or 8 if the pool is unlimited. A value of 0 disables holds, so that the service prepares after every call.
   */
  maxHolds?: number;
}
