package io.github.concordattx.internal.localtx;

import io.github.concordattx.internal.branch.Branch;
import io.github.concordattx.internal.branch.Parameters;
import io.github.concordattx.internal.branch.ReadWait;
import io.github.concordattx.internal.branch.SqlText;
import io.github.concordattx.internal.localtx.DecidingReads.ReadKey;
import io.github.concordattx.internal.localtx.Outline.Target;
import io.github.concordattx.internal.wire.Failure;
import java.sql.Statement;
import java.util.HashSet;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.SequencedMap;
import java.util.Set;

/**
 * Decides which reads of a branch wait for undecided branches (L20).
 *
 * <p>A handler believes that its local commit is final, and may then release a mutex. The next holder of that mutex
 * would read the old rows until the global commit. A read on which a write depends therefore waits for that commit.
 *
 * <p>All calls in a hold share one instance. It requires the branch's lock.
 */
final class ReadWaits {
    private static final int MAX_READS = 256;

    /** A wait that a read is about to make, and the tables that count as stale if the database names none. */
    record Planned(ReadWait readWait, Set<String> tables) {}

    /** The names in each of the branch's latest reads. */
    private final SequencedMap<ReadKey, Set<String>> reads = new LinkedHashMap<>();
    /** The tables that the branch has read although its wait for their writers had ended undecided. */
    private final Set<String> stale = new HashSet<>();

    /** Learns from a write, and fails the run if it may depend on a stale read. */
    void beforeWrite(Branch branch, DecidingReads memory, SqlText text) {
        if (reads.isEmpty() || !text.mayChangeRows()) {
            return;
        }

        List<Target> targets = outline(branch, text).targets();
        for (Target target : targets) {
            reads.forEach((key, names) -> {
                if (names.contains(target.table())) {
                    memory.learn(key, target);
                }
            });
        }
        for (Target target : targets) {
            if (stale.contains(target.table())) {
                throw branch.fail(Failure.staleRead(target.table()));
            }
        }
    }

    /** Remembers a plain read, and returns its wait. Returns null for any statement that does not wait. */
    Planned plan(Branch branch, DecidingReads memory, SqlText text, Statement statement, Parameters parameters) {
        if (parameters == null || !text.traits().isEmpty() || !branch.hasReadWaits()) {
            return null;
        }
        Outline outline = outline(branch, text);
        if (outline.read() == null || branch.dialect().storedCode().locks(text.sql())) {
            return null;
        }

        ReadKey key = new ReadKey(outline.shape(), branch.servesGet());
        reads.putLast(key, outline.names());
        if (reads.size() > MAX_READS) {
            reads.pollFirstEntry();
        }

        List<Target> targets = memory.run(key);
        boolean isDue = targets != null && (outline.hasFrom() || !targets.isEmpty());
        if (!isDue || !branch.canWait() || !isFullyBound(outline, parameters)) {
            return null;
        }
        long limit = Math.min(branch.run.terms.lockWait(), branch.run.timeLeft());
        ReadWait wait = new ReadWait(outline.read(), parameters, statement, spellings(targets), new HashSet<>(), limit);
        return new Planned(
                wait,
                targets.isEmpty()
                        ? outline.names()
                        : Set.copyOf(targets.stream().map(Target::table).toList()));
    }

    /** Records how a wait has ended. */
    void ended(Planned planned) {
        ReadWait wait = planned.readWait;
        if (!wait.undecided.isEmpty()) {
            stale.addAll(wait.staleTables.isEmpty() ? planned.tables : wait.staleTables);
        }
    }

    /** Returns false if the driver is going to reject the read. Its error should not be about the library's SQL. */
    static boolean isFullyBound(Outline outline, Parameters parameters) {
        return !parameters.isPrepared() || parameters.count() == outline.read().placeholders();
    }

    static List<String> spellings(List<Target> targets) {
        return targets.stream().map(Target::spelling).toList();
    }

    private static Outline outline(Branch branch, SqlText text) {
        return SqlTextScanner.outline(text.sql(), branch.dialect().syntax());
    }
}
