/**
 * Internal adapters that connect frameworks and drivers to the library. Adapters that applications use directly are in
 * public packages such as {@code http} and {@code servlet}, and in the Spring Boot starter. Those depend only on the
 * public API.
 *
 * <p>See {@code docs/design/libraries/adapters.md} for the specification.
 */
package io.github.concordattx.internal.adapters;
