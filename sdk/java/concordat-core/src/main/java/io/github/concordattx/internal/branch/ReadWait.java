package io.github.concordattx.internal.branch;

import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.HashSet;
import java.util.List;
import java.util.Set;

/** One wait of a read for the undecided branches that may have changed its result (L20), and how that wait ended. */
public final class ReadWait {
    final ReadText text;
    final Parameters parameters;
    /** The application's statement, which has not been executed yet. */
    final Statement statement;
    /** The targets of the writes that depend on the read, or an empty list for all of its tables. */
    final List<String> tables;
    /** The branches not to wait for. A wait may remove those that have been decided. */
    final Set<String> skipped;

    private final long limit;

    /** The branches that were still undecided at the end. */
    public final Set<String> undecided = new HashSet<>();
    /** The tables that those have written to, in lower case. It stays empty if the database does not tell. */
    public final Set<String> staleTables = new HashSet<>();

    /** {@code limit} is the longest wait, in milliseconds. */
    public ReadWait(
            ReadText text,
            Parameters parameters,
            Statement statement,
            List<String> tables,
            Set<String> skipped,
            long limit) {
        this.text = text;
        this.parameters = parameters;
        this.statement = statement;
        this.tables = tables;
        this.skipped = skipped;
        this.limit = limit;
    }

    /** Returns the longest wait. The driver would close a connection that reached its network timeout. */
    long limitOn(Connection connection) throws SQLException {
        int timeout = connection.unwrap(Connection.class).getNetworkTimeout();
        return timeout > 0 ? Math.min(limit, timeout / 2) : limit;
    }
}
