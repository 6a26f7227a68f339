/**
 * The adapter for the JDK's HTTP client.
 */
package io.github.concordattx.http;
