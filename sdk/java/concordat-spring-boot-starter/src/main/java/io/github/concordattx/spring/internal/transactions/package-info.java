/** Integrates Spring's transactions, commit hooks and persistence contexts with Concordat's runs. */
package io.github.concordattx.spring.internal.transactions;
