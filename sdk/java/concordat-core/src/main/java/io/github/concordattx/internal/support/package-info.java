/** Utilities shared by all layers: timers, threads, JSON and logging. */
package io.github.concordattx.internal.support;
