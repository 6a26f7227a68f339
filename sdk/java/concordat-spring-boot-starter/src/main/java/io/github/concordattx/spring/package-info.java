/**
 * The starter's annotations and auto-configuration, and the adapters for Spring's HTTP clients with their helpers. The
 * packages under {@code internal} are not public API.
 */
package io.github.concordattx.spring;
