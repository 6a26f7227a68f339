/**
 * A request reaches the leader. {@code ClusterClient} finds it and repeats tries, and {@code FailureDetector} ends a
 * try at a dead machine.
 *
 * <p>The rules are in {@code docs/design/libraries/cluster.md}.
 */
package io.github.concordattx.internal.cluster;
