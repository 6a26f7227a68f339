/**
 * The library's implementation. Nothing here is public API, even if declared public, and it may change in any release.
 *
 * <p>The libraries for all languages share the same layers: support, wire, cluster, branch, localtx, hold,
 * request, caller and adapters. Each layer may import only the layers before it. {@code PartsTest} enforces this order,
 * and lists the public types that the layers may use.
 */
package io.github.concordattx.internal;
