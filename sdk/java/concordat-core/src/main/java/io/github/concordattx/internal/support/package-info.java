/**
 * What every part needs of the platform: time and threads, JSON, and the log.
 */
package io.github.concordattx.internal.support;
