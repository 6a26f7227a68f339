/**
 * Spring's transactions, their hooks and persistence contexts fit into a run.
 */
package io.github.concordattx.spring.internal.transactions;
