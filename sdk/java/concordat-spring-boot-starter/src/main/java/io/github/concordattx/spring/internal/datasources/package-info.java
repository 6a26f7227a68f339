/**
 * The pools among and behind the data source beans are wrapped.
 */
package io.github.concordattx.spring.internal.datasources;
