/**
 * The adapter for servlet containers.
 */
package io.github.concordattx.servlet;
