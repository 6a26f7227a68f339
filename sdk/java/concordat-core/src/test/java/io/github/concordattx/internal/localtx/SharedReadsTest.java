package io.github.concordattx.internal.localtx;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import io.github.concordattx.Action;
import io.github.concordattx.ConcordatDataSource;
import io.github.concordattx.FakePostgres;
import io.github.concordattx.Fixtures;
import io.github.concordattx.IncomingRequest;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import javax.sql.DataSource;
import org.junit.jupiter.api.Test;

class SharedReadsTest {
    private final FakePostgres database = new FakePostgres();
    private final DataSource source = new ConcordatDataSource(database.pool).withPlainPool(true);

    private void execute(String... statements) throws SQLException {
        for (String sql : statements) {
            try (Connection connection = source.getConnection();
                    Statement statement = connection.createStatement()) {
                statement.execute(sql);
            }
        }
    }

    /** Runs a handler, and returns its receipts header. */
    private static String serve(Action<Exception> work) throws Exception {
        IncomingRequest handler = Fixtures.incoming();
        handler.run(work);
        return handler.finish(200).receipts();
    }

    @Test
    void readsShareASavepointBeforeAndAfterAWrite() throws Exception {
        serve(() -> execute("SELECT 1", "SELECT 2", "UPDATE 1", "SELECT 3", "SELECT 4", "SELECT 5", "SELECT 6"));
        assertThat(database.trips)
                .startsWith(
                        "begin_branch; SAVEPOINT sa",
                        "SELECT 1",
                        "SELECT 2",
                        "RELEASE SAVEPOINT sa; SAVEPOINT sb",
                        "UPDATE 1",
                        "RELEASE SAVEPOINT sb; SAVEPOINT sa",
                        "SELECT 3",
                        "RELEASE SAVEPOINT sa; SAVEPOINT sb",
                        "SELECT 4",
                        "RELEASE SAVEPOINT sb; begin_shared_reads; SAVEPOINT sa",
                        "SELECT 5",
                        "SELECT 6");
    }

    @Test
    void listedSettingsAreComparedOnceForAllSharedReads() throws Exception {
        database.listsSettings = true;
        serve(() -> execute("SELECT 1", "SELECT 2", "UPDATE 1"));
        assertThat(database.trips)
                .containsSequence("SELECT 1", "SELECT 2", "RELEASE SAVEPOINT sa; end_shared_reads; SAVEPOINT sb");
    }

    @Test
    void theBaselineFollowsTheRestoreWhichMayWrite() throws Exception {
        database.listsSettings = true;
        serve(() -> execute("SELECT f()", "SELECT 0", "SELECT 1", "SELECT 2", "SELECT 3"));
        assertThat(database.trips)
                .containsSequence(
                        "RELEASE SAVEPOINT sa; restore_settings; begin_shared_reads; SAVEPOINT sb",
                        "SELECT 2",
                        "SELECT 3");
    }

    @Test
    void aFailedReadIsAnOrdinaryErrorIfNothingHasWritten() throws Exception {
        String receipts = serve(() -> {
            assertThatThrownBy(() -> execute("SELECT 1", "TABLE missing")).hasMessage("no such table");
        });
        assertThat(receipts).doesNotStartWith("failed");
        assertThat(database.trips)
                .containsSequence(
                        "TABLE missing", "ROLLBACK TO SAVEPOINT sa", "RELEASE SAVEPOINT sa; shared_reads_have_written");
    }

    @Test
    void aFailedReadFailsTheRunIfAnEarlierOneHasWritten() throws Exception {
        database.hasWritten = true;
        String receipts = serve(() -> assertThatThrownBy(() -> execute("TABLE a_view", "TABLE missing")));
        assertThat(receipts).startsWith("failed rollback-only").contains("a read had a side effect");
    }

    @Test
    void aViewMayWriteInALocalTransactionOfItsOwn() throws Exception {
        database.hasWritten = true;
        String receipts = serve(() -> {
            try (Connection connection = source.getConnection();
                    Statement statement = connection.createStatement()) {
                connection.setAutoCommit(false);
                statement.execute("TABLE a_view");
                connection.commit();
            }
            assertThatThrownBy(() -> execute("SELECT 1", "TABLE missing")).hasMessage("no such table");
        });
        assertThat(receipts).doesNotStartWith("failed");
    }

    @Test
    void aFailedFirstReadUndoesNothingElse() throws Exception {
        database.hasWritten = true;
        String receipts = serve(() -> assertThatThrownBy(() -> execute("TABLE missing")));
        assertThat(receipts).doesNotStartWith("failed");
        assertThat(database.trips).noneMatch(trip -> trip.contains("shared_reads_have_written"));
    }

    @Test
    void aFailedReadDoesNotUndoASetterOfTheDriver() throws Exception {
        serve(() -> {
            execute("SELECT 1");
            try (Connection connection = source.getConnection()) {
                connection.setClientInfo("ApplicationName", "report");
            }
            assertThatThrownBy(() -> execute("TABLE missing")).hasMessage("no such table");
        });
        assertThat(database.trips)
                .containsSequence(
                        "SET application_name",
                        "RELEASE SAVEPOINT sa; SAVEPOINT sb",
                        "TABLE missing",
                        "ROLLBACK TO SAVEPOINT sb");
    }
}
