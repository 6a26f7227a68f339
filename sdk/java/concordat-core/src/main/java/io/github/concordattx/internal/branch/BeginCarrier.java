package io.github.concordattx.internal.branch;

import io.github.concordattx.Work;
import java.sql.PreparedStatement;
import java.sql.SQLException;

/**
 * An execution of an application's statement that may share the round trip of the begin.
 *
 * @param alone runs the statement without the begin
 * @param combiner prepares it together with the begin
 * @param result returns what {@code alone} would have, once the combined statement has moved past the prefix's results
 */
public record BeginCarrier<T>(Work<T, SQLException> alone, Combiner combiner, Work<T, SQLException> result)
        implements Work<T, SQLException> {
    /** Prepares the statement behind other SQL, binds the statement's own parameters, and later closes it. */
    public interface Combiner {
        PreparedStatement prepareAfter(String prefix, int prefixParameters) throws SQLException;
    }

    @Override
    public T call() throws SQLException {
        return alone.call();
    }
}
