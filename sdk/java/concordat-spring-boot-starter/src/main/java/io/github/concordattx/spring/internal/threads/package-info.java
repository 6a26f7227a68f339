/** Keeps the work that a run hands to the application's executors from committing by itself. */
package io.github.concordattx.spring.internal.threads;
