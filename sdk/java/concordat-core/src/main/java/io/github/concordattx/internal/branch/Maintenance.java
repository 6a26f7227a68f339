package io.github.concordattx.internal.branch;

import io.github.concordattx.internal.branch.ErrorTable.Kind;
import io.github.concordattx.internal.branch.ErrorTable.Step;
import io.github.concordattx.internal.wire.RunState;
import java.lang.reflect.Proxy;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.List;

/**
 * Lets a branch's begin wait for a database that will take branches again in a moment, as during a drain.
 *
 * <p>Between two attempts, the connection goes back to its pool, so that ordinary requests can use it. The application
 * has already created a statement on it by then, which therefore moves to the next connection. If the application has
 * anything that cannot move, the branch keeps its connection. All methods require the branch's lock.
 */
public final class Maintenance {
    /** Something that the application has created on the branch's connection before the begin. */
    public interface Movable {
        /** Called before the connection goes back to its pool. */
        void leave() throws SQLException;

        void moveTo(Connection next) throws SQLException;
    }

    /** The time between two attempts, in milliseconds. */
    private static final long PAUSE = 100;

    /** Stands in for the connection while the branch has none. A pool's closed wrapper may still reach its session. */
    private static final Connection ABSENT = (Connection)
            Proxy.newProxyInstance(Maintenance.class.getClassLoader(), new Class<?>[] {Connection.class}, (_, _, _) -> {
                throw SqlError.noConnection();
            });

    private final Branch branch;
    private final List<Movable> movables = new ArrayList<>();
    private boolean keepsConnection;
    /** How many milliseconds of the run are left for the work itself, or 0 before the first attempt has failed. */
    private long reserve;

    Maintenance(Branch branch) {
        this.branch = branch;
    }

    public void add(Movable movable) {
        movables.add(movable);
    }

    /** Notes that the application depends on the present connection. */
    public void keepConnection() {
        keepsConnection = true;
    }

    /** Returns whether to {@link #pause} and begin again after this error of the begin. */
    boolean mayOutwait(SQLException error) {
        if (ErrorTable.classify(error, Step.BEGIN, branch.dialect()).kind() != Kind.MAINTENANCE) {
            return false;
        }
        RunState run = branch.run;
        reserve = reserve == 0 ? Math.ceilDiv(run.timeLeft(), 4) : reserve;
        return run.timeLeft() > reserve && !Thread.currentThread().isInterrupted();
    }

    /** Waits between two attempts. No transaction may be open, and the dialect may have another connection afterwards. */
    void pause() throws SQLException {
        Dialect dialect = branch.dialect();
        dialect.restoreAutoCommit();
        if (keepsConnection) {
            sleep();
            return;
        }

        for (Movable movable : movables) {
            movable.leave();
        }
        Connection previous = dialect.connection;
        dialect.connection = ABSENT;
        dialect.connection = branch.exchange(previous, this::sleep);
        dialect.sessionLocks.inspect(dialect.connection);
        for (Movable movable : movables) {
            movable.moveTo(dialect.connection);
        }
    }

    private void sleep() {
        try {
            Thread.sleep(PAUSE);
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
            branch.run.failUnlessFailed("cancelled", "interrupted while waiting for a database", e);
        }
        branch.run.checkTimeout();
        branch.run.throwFailure();
    }
}
