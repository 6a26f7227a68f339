package io.github.concordattx.internal.branch;

import java.sql.PreparedStatement;
import java.sql.SQLException;

/** The values that the application has bound to a statement. */
public interface Parameters {
    /** Returns whether the statement is a prepared one. In any other, a question mark is not a placeholder. */
    boolean isPrepared();

    int count();

    /** Returns false if a value can be bound only once, as a stream can. */
    boolean areRepeatable();

    /** Binds the same values to another statement, after its first {@code offset} parameters. */
    void bindTo(PreparedStatement statement, int offset) throws SQLException;
}
