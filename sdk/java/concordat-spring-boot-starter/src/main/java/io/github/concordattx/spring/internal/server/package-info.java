/** Configures an application's servlet, Dubbo and gRPC servers to join their callers' transactions. */
package io.github.concordattx.spring.internal.server;
