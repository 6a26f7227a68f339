/**
 * Branches stay open between calls. A service's {@code Holder} has a {@code Hold} for each run, and the {@code Sender}
 * of the calls has their {@code Tickets}.
 *
 * <p>The rules are in {@code docs/design/libraries/hold.md}.
 */
package io.github.concordattx.internal.hold;
