/**
 * Defines the headers that callers and services exchange, and the failures that they report. {@code Signing} signs and
 * verifies headers, and {@code RunState} records a request's failures.
 *
 * <p>See {@code docs/design/libraries/wire.md} for the specification.
 */
package io.github.concordattx.internal.wire;
