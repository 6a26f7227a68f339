/**
 * The caches of Spring, Hibernate and MyBatis keep nothing that has not committed.
 */
package io.github.concordattx.spring.internal.caches;
