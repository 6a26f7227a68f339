package io.github.concordattx.internal.localtx;

import io.github.concordattx.internal.branch.Parameters;
import io.github.concordattx.internal.branch.ReadWait;
import io.github.concordattx.internal.branch.SqlError;
import io.github.concordattx.internal.branch.Writers;
import io.github.concordattx.internal.localtx.DecidingReads.ReadKey;
import io.github.concordattx.internal.localtx.Outline.Target;
import io.github.concordattx.internal.support.Log;
import io.github.concordattx.internal.support.Timers;
import java.lang.System.Logger.Level;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.HashSet;
import java.util.List;
import java.util.Set;

/**
 * The waits of one request that has no transaction. It can share a mutex with requests that have one, so its deciding
 * reads wait too (L20). They do so only briefly, and never fail because of it.
 */
public final class OrdinaryWaits {
    /** The longest time that all waits of a request take together, in milliseconds. */
    private static final long LIMIT = 1000;

    private long timeLeft = LIMIT;

    /** Waits if the statement, which is about to run on the handle's own connection, is a deciding read. */
    public void before(Handle handle, String sql, Statement statement, Parameters parameters) {
        Writers writers = handle.pool.writers();
        if (timeLeft <= 0 || writers == null || SqlTextScanner.beginsWithWrite(sql)) {
            return;
        }
        Outline outline = SqlTextScanner.outline(sql, writers.syntax());
        DecidingReads memory = handle.decidingReads;
        List<Target> targets = memory.targets(new ReadKey(outline.shape(), false));
        if (targets.isEmpty() || outline.read() == null || !ReadWaits.isFullyBound(outline, parameters)) {
            return;
        }

        Set<String> stuck = memory.stuckBranches();
        Set<String> skipped = new HashSet<>(stuck);
        ReadWait wait =
                new ReadWait(outline.read(), parameters, statement, ReadWaits.spellings(targets), skipped, timeLeft);
        long start = Timers.now();
        try {
            writers.awaitOutside(handle.own(), wait, handle.isBeforeOwnWork());
        } catch (SQLException | RuntimeException e) {
            Log.LOG.log(Level.DEBUG, "a read cannot wait for undecided branches", e);
            if (e instanceof SQLException error && SqlError.lacksRoutine(error)) {
                memory.forget();
            }
        }
        timeLeft -= Timers.now() - start;

        Set<String> decided = new HashSet<>(stuck);
        decided.removeAll(skipped);
        memory.updateStuck(decided, wait.undecided);
    }
}
