package io.github.concordattx.internal.localtx;

import io.github.concordattx.internal.branch.Branch;
import io.github.concordattx.internal.branch.SqlText;
import io.github.concordattx.internal.wire.Survey;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.Arrays;
import java.util.List;
import java.util.stream.Stream;

/**
 * Determines whether a request's local transactions have committed a write in a branch (L19).
 *
 * <p>A request that fails is rolled back as a whole, including the local transactions that its handler has committed.
 * Its caller must know whether that discards a write. The database alone cannot tell, because it also counts row locks
 * and writes that were rolled back. This class therefore follows each statement until its local transaction commits.
 * All methods except {@link #hasWrite} require the branch's lock.
 */
final class Committed {
    /**
     * Counts the statements that may have written, and that have not been rolled back.
     *
     * @param writes statements that look as if they change rows, unless the driver reported that they changed none
     * @param queries queries that call a function, which could write
     * @param sites in a survey, the application's lines that made the writes
     */
    record Counts(int writes, int queries, List<String> sites) {
        static final Counts NONE = new Counts(0, 0, List.of());

        Counts plus(Counts other) {
            List<String> all = other.sites.isEmpty()
                    ? sites
                    : Stream.concat(sites.stream(), other.sites.stream())
                            .distinct()
                            .toList();
            return new Counts(writes + other.writes, queries + other.queries, all);
        }
    }

    private final Branch branch;

    private volatile Counts committed = Counts.NONE;
    /** The number of statements that may have written or locked rows, whatever became of them. */
    private int sent;
    /** Whether a statement has failed, so that the database may refuse further queries. */
    private boolean failed;

    Committed(Branch branch) {
        this.branch = branch;
    }

    /** Adds a successful statement to its transaction's counts. {@code result} is what the driver's method returned. */
    void count(SavepointTransaction transaction, SqlText text, Statement statement, Object result) throws SQLException {
        // PostgreSQL can report a row lock or a sequence's next value as a write.
        boolean mayLookWritten = text.has(SqlText.Trait.WRITE) || text.has(SqlText.Trait.GENERATES_ID);
        if (!mayLookWritten && (text.isPlainRead() || !text.has(SqlText.Form.QUERY))) {
            return;
        }

        sent++;
        if (text.mayChangeRows() && !changedNoRows(text, statement, result)) {
            List<String> site = branch.run.survey == null ? List.of() : List.of(Survey.site());
            transaction.counts = transaction.counts.plus(new Counts(1, 0, site));
        } else if (!mayLookWritten) {
            transaction.counts = transaction.counts.plus(new Counts(0, 1, List.of()));
        }
    }

    private static boolean changedNoRows(SqlText text, Statement statement, Object result) throws SQLException {
        if (!text.onlyChangesRows()) {
            return false;
        }
        if (result instanceof int[] batch) {
            return Arrays.stream(batch).allMatch(count -> count == 0);
        }
        if (result instanceof long[] batch) {
            return Arrays.stream(batch).allMatch(count -> count == 0);
        }
        if (text.has(SqlText.Form.NOT_FIRST)) { // The count covers only one of the statements.
            return false;
        }
        return result instanceof Number count
                ? count.longValue() == 0
                : Boolean.FALSE.equals(result) && statement.getUpdateCount() == 0;
    }

    void statementFailed() {
        failed = true;
    }

    void commit(SavepointTransaction transaction) {
        committed = committed.plus(transaction.counts);
    }

    List<String> writeSites() {
        return committed.sites();
    }

    /** Returns whether a local transaction has written and committed. Call this after the request has ended. */
    boolean hasWrite() {
        if (branch.run.hasStatementInProgress()) { // Do not wait for a statement that is about to be cancelled.
            return committed.writes() > 0;
        }

        return branch.locked(() -> {
            // The database can clear a statement that only looked like a write. It can also reveal a function's write,
            // provided that no other statement would explain its answer.
            boolean seems = committed.writes() > 0;
            boolean onlyQueries = sent > 0 && sent == committed.queries();
            if (failed || !branch.isUsable() || !(seems || onlyQueries)) {
                return seems;
            }

            try {
                return branch.dialect().verifyWrites(seems);
            } catch (SQLException e) {
                return true;
            }
        });
    }
}
