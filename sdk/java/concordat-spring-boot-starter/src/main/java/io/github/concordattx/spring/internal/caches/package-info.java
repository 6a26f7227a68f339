/** Keeps uncommitted data out of the Spring, Hibernate and MyBatis caches. */
package io.github.concordattx.spring.internal.caches;
