/**
 * The application's transactions are imitated in a branch. {@code Session} maps JDBC's methods to a {@code
 * SavepointTransaction}, whose begin, commit and rollback are those of a savepoint. {@code Overlap} decides which one
 * may run.
 *
 * <p>The rules are in {@code docs/design/libraries/localtx.md}.
 */
package io.github.concordattx.internal.localtx;
