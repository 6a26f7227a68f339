package io.github.concordattx.internal.branch;

import io.github.concordattx.Work;
import java.sql.SQLException;

/** An application's read that a wait must precede. The {@link Dialect} may send both in one round trip. */
public record AwaitedRead<T>(ReadWait readWait, Work<T, SQLException> read) implements Work<T, SQLException> {
    /** Executes the read without its wait. */
    @Override
    public T call() throws SQLException {
        return read.call();
    }
}
