package io.github.concordattx;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import java.sql.Connection;
import java.sql.SQLException;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;

/** HikariCP closes a connection after certain errors, so the rollback to the statement's savepoint fails. */
class FailedRollbackTest {
    private final FakePostgres database = new FakePostgres();
    private final ConcordatDataSource source = new ConcordatDataSource(database.pool).withPlainPool(true);
    private final IncomingRequest request = Fixtures.incoming();
    private final SQLException ofServer = new SQLException("cached plan must not change result type", "0A000");

    private static void execute(Connection connection, String sql) throws SQLException {
        connection.createStatement().execute(sql);
    }

    private void failOnNewConnection() throws SQLException {
        try (Connection connection = source.getConnection()) {
            assertThatThrownBy(() -> execute(connection, "SELECT outdated")).isSameAs(ofServer);
        }
    }

    @BeforeEach
    void closeTheConnectionAfterTheError() {
        database.interceptor = sql -> {
            if (database.isClosed) {
                throw new SQLException("Connection is closed");
            }
            if (sql.contains("outdated")) {
                database.isClosed = true;
                throw ofServer;
            }
        };
    }

    @AfterEach
    void theBranchIsLost() {
        assertThat(request.finish(200).receipts())
                .startsWith("failed rollback-only")
                .contains(";error=connection-lost");
        assertThat(database.inUse).hasValue(0);
    }

    @Test
    void theFirstStatementKeepsItsError() throws SQLException {
        request.run(this::failOnNewConnection);
    }

    @Test
    void aReadInASharedSavepointKeepsItsError() throws SQLException {
        request.run(() -> {
            execute(source.getConnection(), "SELECT 1");
            failOnNewConnection();
        });
    }

    @Test
    void aReadBesideAWriterKeepsItsError() throws SQLException {
        request.run(() -> {
            Connection writer = source.getConnection();
            writer.setAutoCommit(false);
            execute(writer, "UPDATE 1");
            failOnNewConnection();
        });
    }
}
