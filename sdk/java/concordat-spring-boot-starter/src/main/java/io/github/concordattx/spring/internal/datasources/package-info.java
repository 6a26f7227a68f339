/** Wraps the application's connection pools, including those behind routing and decorating data sources. */
package io.github.concordattx.spring.internal.datasources;
