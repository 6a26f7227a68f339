/**
 * The proxies behind {@code ConcordatDataSource}, which pass JDBC's methods to the thread's request, or else to the
 * pool.
 */
package io.github.concordattx.internal.adapters.jdbc;
