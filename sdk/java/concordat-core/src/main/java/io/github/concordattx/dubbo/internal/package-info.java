/** The filters that Dubbo discovers through META-INF/dubbo. They are public only so that Dubbo can instantiate them. */
package io.github.concordattx.dubbo.internal;
