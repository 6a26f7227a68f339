package io.github.concordattx;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.catchThrowable;

import java.sql.Connection;
import java.sql.SQLException;
import javax.sql.DataSource;
import org.junit.jupiter.api.Test;

/** An interrupt closes the socket on which a virtual thread waits, and so the connection of its whole request. */
class InterruptTest {
    private final FakePostgres database = new FakePostgres();
    private final DataSource source = new ConcordatDataSource(database.pool).withPlainPool(true);

    private void execute(String sql) throws SQLException {
        try (Connection connection = source.getConnection()) {
            connection.createStatement().execute(sql);
        }
    }

    /** Loses the connection during a read on another thread, and returns the error of the request's next statement. */
    private Throwable errorAfterLoss(Thread.Builder threads, boolean isInterrupted) throws Exception {
        database.interceptor = sql -> {
            if (sql.contains("slow")) {
                database.interceptor = _ -> {
                    throw new SQLException("This connection has been closed.", "08003");
                };
                if (isInterrupted) {
                    Thread.currentThread().interrupt();
                }
                throw new SQLException("An I/O error occurred while sending to the backend.", "08006");
            }
        };

        IncomingRequest request = Fixtures.incoming();
        try {
            return catchThrowable(() -> request.run(() -> {
                execute("INSERT INTO t VALUES (1)");
                Runnable read = () ->
                        assertThat(catchThrowable(() -> execute("SELECT slow"))).isNotNull();
                threads.start(Concordat.propagate(read)).join();
                execute("INSERT INTO t VALUES (2)");
            }));
        } finally {
            Fixtures.requestOf(request).close();
        }
    }

    @Test
    void theErrorNamesTheInterrupt() throws Exception {
        assertThat(errorAfterLoss(Thread.ofVirtual(), true))
                .hasMessageContaining("a virtual thread was interrupted")
                .hasMessageEndingWith("[connection-lost]");
    }

    @Test
    void anotherLossIsNotBlamedOnAnInterrupt() throws Exception {
        assertThat(errorAfterLoss(Thread.ofVirtual(), false)).hasMessageNotContaining("interrupted");
        assertThat(errorAfterLoss(Thread.ofPlatform(), true)).hasMessageNotContaining("interrupted");
    }
}
