/**
 * One real transaction in one database. {@code Branch} begins and settles it, and {@code Prepare} prepares it. Neither
 * knows a request. Only {@code Dialect} and its subclasses know which database it is.
 *
 * <p>The rules are in {@code docs/design/libraries/branch.md}.
 */
package io.github.concordattx.internal.branch;
