/**
 * What the starter's packages share: its properties, the proxies around beans, and what is on the class path.
 */
package io.github.concordattx.spring.internal.support;
