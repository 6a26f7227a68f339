/**
 * The parts of the library. Nothing here is public API, even if it is declared public: it may change in any release.
 *
 * <p>The libraries of all languages have the same parts (ADR 0083). Each imports only those before it: support, wire,
 * cluster, branch, localtx, hold, request, caller, adapters. {@code PartsTest} checks that, and says which public
 * types the parts may use.
 */
package io.github.concordattx.internal;
