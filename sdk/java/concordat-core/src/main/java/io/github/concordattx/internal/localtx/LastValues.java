package io.github.concordattx.internal.localtx;

import io.github.concordattx.internal.branch.Branch;
import io.github.concordattx.internal.branch.SqlText;
import io.github.concordattx.internal.branch.SqlText.Trait;

/**
 * Keeps one JDBC connection from reading the results of another's statements.
 *
 * <p>A database session remembers the last id that it generated. In MariaDB and MySQL, it also keeps diagnostics of its
 * last statement, such as ROW_COUNT(). The application expects each connection to have its own values, but in a branch
 * they can be overwritten by the request's other connections, and the diagnostics also by the library's own SQL.
 */
final class LastValues {
    private final Branch branch;
    /** The connection that sent the latest statement, or null. */
    private Session sender;
    /** The last connection that may have generated an id, or null. */
    private Session generator;

    LastValues(Branch branch) {
        this.branch = branch;
    }

    /**
     * Fails the run if the statement would read a value that may have been overwritten. Otherwise it records which
     * values the statement overwrites. Call this with the branch's lock, directly before the statement is sent.
     */
    void check(Session session, SqlText text) {
        if (text.has(Trait.READS_ID) && (session.lostId || !follows(session, generator))) {
            throw branch.run.refuse(
                    "LAST_INSERT_ID, currval or lastval could return an id that another connection of this"
                            + " request generated, because they share one session; get the id from the INSERT itself, with"
                            + " RETURNING or the driver's generated keys");
        }

        boolean lostDiagnostics = branch.dialect().getAndClearSentOwnSql() || session.lostDiagnostics;
        if (text.has(Trait.READS_DIAGNOSTICS) && (lostDiagnostics || !follows(session, sender))) {
            throw branch.run.refuse(
                    "FOUND_ROWS(), ROW_COUNT() or SHOW WARNINGS would describe the wrong statement, because the"
                            + " library or another connection has used the session in between; send both statements in one"
                            + " local transaction, with no other statement of the request between them");
        }

        if (sender != null) {
            sender.lostDiagnostics = true;
        }
        sender = session;
        session.lostDiagnostics = false;

        // A lost id stays lost, because the connection's next write may generate no id, or use another sequence.
        if (text.has(Trait.WRITE) || text.has(Trait.GENERATES_ID)) {
            if (generator != null && !generator.equals(session)) {
                generator.lostId = true;
            }
            generator = session;
        }
    }

    /**
     * Returns whether two connections could be on the same database session even without the library. A pool hands out
     * a closed connection again, so a new connection can ask about the statement before it.
     */
    private static boolean follows(Session session, Session previous) {
        return previous == null || previous.equals(session) || previous.handle.isClosed();
    }
}
