/**
 * A framework or driver is connected. The adapters that applications use by name are in the public packages {@code
 * http} and {@code servlet}, and in the Spring Boot starter. They need only the public API.
 *
 * <p>The rules are in {@code docs/design/libraries/adapters.md}.
 */
package io.github.concordattx.internal.adapters;
