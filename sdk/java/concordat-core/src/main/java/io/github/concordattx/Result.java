package io.github.concordattx;

import java.util.List;

/**
 * The result of a transaction that has committed.
 *
 * @param value what the function returned
 * @param id the id of the transaction
 * @param pending the participants that have not applied the commit yet. Their agents will; until then, a read there
 *     does not see the changes
 * @param onePhase whether the run has committed without the cluster: see {@link Transaction#onePhaseCommit}
 */
public record Result<T>(T value, String id, List<String> pending, boolean onePhase) {}
