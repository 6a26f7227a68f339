/**
 * A servlet application becomes a service.
 */
package io.github.concordattx.spring.internal.server;
