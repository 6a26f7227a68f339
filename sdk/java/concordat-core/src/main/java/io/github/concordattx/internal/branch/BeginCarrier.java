package io.github.concordattx.internal.branch;

import io.github.concordattx.Work;
import java.sql.PreparedStatement;
import java.sql.SQLException;

/** An execution of an application's statement that may share the round trip of the begin. {@link #call} runs it alone. */
public interface BeginCarrier<T> extends Work<T, SQLException> {
    /** Prepares the statement behind other SQL, which has so many parameters, and binds its own. The carrier closes it. */
    PreparedStatement prepareAfter(String prefix, int prefixParameters) throws SQLException;

    /** Returns what {@link #call} would have, once that statement has run and has moved past the prefix's results. */
    T result() throws SQLException;
}
