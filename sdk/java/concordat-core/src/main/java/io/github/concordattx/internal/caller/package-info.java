/**
 * Runs transaction functions on behalf of a caller. {@code Run} executes the function once and asks the cluster to
 * commit. {@code Retry} starts a new run after a conflict.
 *
 * <p>See {@code docs/design/libraries/caller.md} for the specification.
 */
package io.github.concordattx.internal.caller;
