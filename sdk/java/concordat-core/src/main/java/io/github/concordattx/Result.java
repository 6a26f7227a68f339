package io.github.concordattx;

import java.util.List;

/**
 * The result of a committed transaction.
 *
 * @param value the function's return value
 * @param id the transaction id
 * @param pending the participants that have not applied the commit yet. Their agents will apply it; until then, reads
 *     from these participants do not see the changes
 * @param onePhase whether the run committed without the cluster; see {@link Transaction#onePhaseCommit}
 */
public record Result<T>(T value, String id, List<String> pending, boolean onePhase) {}
