package io.github.concordattx.internal.branch;

import io.github.concordattx.Work;
import java.sql.PreparedStatement;
import java.sql.SQLException;

/**
 * An application statement that can be sent in the same round trip as the SQL that begins its branch, as its
 * savepoint, or as its own {@link ReadWait}.
 *
 * <p>For example, the first UPDATE of a PostgreSQL branch can be sent as
 * {@code CALL begin_branch(...); SAVEPOINT ...; UPDATE ...}. The {@link Dialect} decides whether to combine the
 * statements or to execute the UPDATE by itself.
 *
 * @param alone executes the statement by itself
 * @param combiner prepares the statement with that SQL as a prefix
 * @param result returns the value that {@code alone} would have returned. Call it after skipping the prefix's results
 *     in the combined statement
 */
public record Carrier<T>(Work<T, SQLException> alone, Combiner combiner, Work<T, SQLException> result)
        implements Work<T, SQLException> {
    /** Prepares the statement with an SQL prefix and binds its own parameters. The combiner also closes it later. */
    public interface Combiner {
        PreparedStatement prepareAfter(String prefix, int prefixParameters) throws SQLException;
    }

    @Override
    public T call() throws SQLException {
        return alone.call();
    }
}
