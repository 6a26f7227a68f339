/**
 * Emulates the application's own (<em>local</em>) transactions inside a branch.
 *
 * <p>Existing handlers commit and roll back their own transactions, but nothing may really commit until the cluster has
 * decided. All connections that a request opens on a pool therefore share one branch, and their transactions become
 * savepoints in it.
 *
 * <p>For example, a handler on PostgreSQL saves an order and then tries to redeem a coupon:
 *
 * <ol>
 *   <li>It turns auto-commit off and inserts the order. The database receives SAVEPOINT and INSERT.
 *   <li>It calls {@code commit()}, which becomes RELEASE SAVEPOINT. The rest of the request can see the order, but
 *       other transactions cannot.
 *   <li>It updates the coupon in a second transaction, gets a constraint violation, and calls {@code rollback()}. This
 *       becomes ROLLBACK TO SAVEPOINT, which leaves the order intact.
 *   <li>The handler returns. The branch is prepared, and the order commits if the whole run does.
 * </ol>
 *
 * <p>Unlike separate transactions, savepoints share their locks, snapshot and settings. Where this package cannot hide
 * the difference, it fails the run. {@code Session} maps JDBC methods to a {@code SavepointTransaction}, and
 * {@code Overlap} decides which open transaction may use the connection. See {@code docs/design/libraries/localtx.md}
 * for the specification.
 */
package io.github.concordattx.internal.localtx;
