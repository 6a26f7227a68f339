/**
 * Transactions across services and databases.
 *
 * <p>A caller runs a function with {@link io.github.concordattx.Concordat#transaction()}. A service installs
 * {@link io.github.concordattx.servlet.ConcordatFilter}. Both wrap their pools in
 * {@link io.github.concordattx.ConcordatDataSource} and their HTTP clients in
 * {@link io.github.concordattx.http.ConcordatHttpClient}.
 *
 * <p>Labels such as L2 and H3 in comments refer to the rules in {@code docs/design/libraries}.
 */
package io.github.concordattx;
