/** Reports the library's spans as Micrometer observations. */
package io.github.concordattx.spring.internal.tracing;
