/**
 * What callers and services tell each other and the application. {@code Signing} signs and verifies a header, and
 * {@code RunState} collects the failures of a request.
 *
 * <p>The rules are in {@code docs/design/libraries/wire.md}.
 */
package io.github.concordattx.internal.wire;
