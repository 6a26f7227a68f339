/**
 * A function runs until it commits. {@code Run} executes it once and asks the cluster to commit, and {@code Retry}
 * runs it again after a conflict.
 *
 * <p>The rules are in {@code docs/design/libraries/caller.md}.
 */
package io.github.concordattx.internal.caller;
