/** Utilities shared across the starter: configuration properties, bean proxies and class path detection. */
package io.github.concordattx.spring.internal.support;
