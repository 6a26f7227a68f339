/**
 * Transactions across services and databases.
 *
 * <p>A caller runs a function with {@link io.github.concordattx.Concordat#transaction()}. A service installs {@link
 * io.github.concordattx.servlet.ConcordatFilter}. Both wrap their pools in {@link io.github.concordattx.ConcordatDataSource}
 * and their HTTP clients in {@link io.github.concordattx.http.ConcordatHttpClient}.
 *
 * <p>Comments cite the rules L1 to L16 and H1 to H8 of {@code docs/design/libraries}.
 */
package io.github.concordattx;
