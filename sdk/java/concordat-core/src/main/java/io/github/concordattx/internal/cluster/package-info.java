/**
 * Delivers requests to the cluster's leader. {@code ClusterClient} discovers the leader and resends failed requests.
 * {@code FailureDetector} aborts requests that are stuck on a dead machine.
 *
 * <p>See {@code docs/design/libraries/cluster.md} for the specification.
 */
package io.github.concordattx.internal.cluster;
