/**
 * The library's spans become Micrometer's observations.
 */
package io.github.concordattx.spring.internal.tracing;
