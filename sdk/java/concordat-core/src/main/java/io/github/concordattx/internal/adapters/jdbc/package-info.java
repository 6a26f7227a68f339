/**
 * The JDBC proxies behind {@code ConcordatDataSource}. They route calls to the current request's branch inside a run,
 * and to the underlying pool otherwise.
 */
package io.github.concordattx.internal.adapters.jdbc;
