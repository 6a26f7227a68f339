package io.github.concordattx.internal.branch;

import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.util.Collection;
import java.util.Collections;
import java.util.Locale;
import java.util.stream.Collectors;

/** Calls PostgreSQL's routine await_writers, which tests whether a read's result could be stale, and waits if so. */
final class AwaitWriters implements Writers {
    static final AwaitWriters INSTANCE = new AwaitWriters();

    /** A read's values may be bound twice in one statement, for which older drivers allow 32,767 parameters. */
    private static final int MAX_VALUES = 10_000;

    /**
     * The driver has the server describe a statement with an untyped parameter. It then learns that the rows have no
     * fixed size, and gives that statement a round trip of its own.
     */
    private static final String TEXT_ARRAY = "CAST(? AS pg_catalog.text[])";

    private static final String SAVEPOINT = "SAVEPOINT concordat_wait";

    private AwaitWriters() {}

    /** Returns whether the routine can run the read. Otherwise it waits for all writers of the targets. */
    private static boolean passesQuery(ReadWait wait) {
        return wait.text.numbered() != null
                && wait.parameters.areRepeatable()
                && wait.parameters.count() == wait.text.placeholders()
                && wait.parameters.count() <= MAX_VALUES;
    }

    private static int values(ReadWait wait) {
        return passesQuery(wait) ? wait.parameters.count() : 0;
    }

    static int countParameters(ReadWait wait) {
        return 3 + values(wait) + (wait.skipped.isEmpty() ? 0 : 1);
    }

    /** Returns the call. It depends only on the number of values, so that the driver can keep it prepared. */
    static String sql(ReadWait wait) {
        String casts = String.join(", ", Collections.nCopies(values(wait), "CAST(? AS pg_catalog.text)"));
        String values = casts.isEmpty() ? "'{}'" : "ARRAY[" + casts + "]";
        String skipped = wait.skipped.isEmpty() ? "'{}'" : TEXT_ARRAY;
        return "SELECT branch, table_name FROM concordat.await_writers(?, " + values + ", " + TEXT_ARRAY + ", ?, "
                + skipped + ")";
    }

    /** Binds the call's parameters, after the first {@code offset} of the statement. */
    static void bind(PreparedStatement call, int offset, ReadWait wait, Connection connection) throws SQLException {
        call.setString(offset + 1, passesQuery(wait) ? wait.text.numbered() : null);
        if (passesQuery(wait)) {
            wait.parameters.bindTo(call, offset + 1);
        }

        int next = offset + 2 + values(wait);
        call.setString(next, tables(wait));
        call.setInt(next + 1, Math.toIntExact(wait.limitOn(connection)));
        if (!wait.skipped.isEmpty()) {
            call.setString(next + 2, array(wait.skipped));
        }
    }

    /** Without the query, the routine cannot find the read's tables. It ignores the names that are not tables. */
    private static String tables(ReadWait wait) {
        if (!wait.tables.isEmpty()) {
            return array(wait.tables);
        }
        return passesQuery(wait)
                ? null
                : array(wait.text.names().stream()
                        .map(name -> '"' + name.replace("\"", "\"\"") + '"')
                        .toList());
    }

    private static String array(Collection<String> elements) {
        return elements.stream()
                .map(element -> '"' + element.replace("\\", "\\\\").replace("\"", "\\\"") + '"')
                .collect(Collectors.joining(",", "{", "}"));
    }

    /** Records the call's result. */
    static void collect(ResultSet rows, ReadWait wait) throws SQLException {
        while (rows.next()) {
            wait.undecided.add(rows.getString(1));
            wait.staleTables.add(rows.getString(2).toLowerCase(Locale.ROOT));
        }
    }

    @Override
    public Syntax syntax() {
        return Syntax.POSTGRES;
    }

    /** In a transaction, the call has a savepoint, because its error would otherwise abort the application's work. */
    @Override
    public void awaitOutside(Connection connection, ReadWait wait, boolean isFirst) throws SQLException {
        boolean inTransaction = !connection.getAutoCommit()
                || KnownPools.isInTransaction(connection).orElse(false);
        String sql = inTransaction ? SAVEPOINT + "; " + sql(wait) + "; RELEASE " + SAVEPOINT : sql(wait);

        try (PreparedStatement call = connection.unwrap(Connection.class).prepareStatement(sql)) {
            bind(call, 0, wait, connection);
            try {
                call.execute();
            } catch (SQLException e) {
                if (inTransaction && !SqlError.isAborted(e)) {
                    Dialect.run(connection, "ROLLBACK TO " + SAVEPOINT, "RELEASE " + SAVEPOINT);
                }
                throw e;
            }
            if (inTransaction) {
                call.getMoreResults();
            }
            collect(call.getResultSet(), wait);
        }
    }
}
