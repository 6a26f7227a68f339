package io.github.concordattx;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import io.github.concordattx.internal.request.OutcomeWatcher;
import io.github.concordattx.internal.support.ErrorNames;
import io.github.concordattx.internal.wire.Receipt;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.HashSet;
import java.util.Set;
import java.util.concurrent.FutureTask;
import javax.sql.DataSource;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

class BranchTest {
    private final FakePostgres database = new FakePostgres();
    private final ConcordatDataSource source = new ConcordatDataSource(database.pool).withPlainPool(true);
    private final IncomingRequest handler = Fixtures.incoming();

    /** Runs a handler, and returns its receipts header. */
    private String serve(Action<Exception> work) throws Exception {
        handler.run(work);
        return finish();
    }

    private String finish() {
        return handler.finish(200).receipts().replaceFirst(";(reason|sig)=.*", "");
    }

    private static void execute(Connection connection, String sql) throws SQLException {
        try (Statement statement = connection.createStatement()) {
            statement.execute(sql);
        }
    }

    private Connection transaction() throws SQLException {
        Connection connection = source.getConnection();
        connection.setAutoCommit(false);
        return connection;
    }

    @AfterEach
    void returnsItsConnections() {
        Fixtures.requestOf(handler).close();
        assertThat(database.inUse).hasValue(0);
    }

    /** The SQL must be identical for all runs, so that the driver can keep it prepared. */
    @Test
    void theTextOfTheBeginDoesNotNameTheRun() throws Exception {
        serve(() -> execute(source.getConnection(), "UPDATE 1"));
        assertThat(database.texts)
                .startsWith(
                        "CALL concordat.begin_branch(?, ?, ?, ?, ?, 9, ?, waits => ?, began => ?); SAVEPOINT concordat_a");
    }

    @Test
    void theSecondBeginRepeatsAllThatSharedTheRoundTripOfTheFirst() throws Exception {
        database.listsSettings = true;
        ConcordatDataSource other = new ConcordatDataSource(database.pool).withPlainPool(true);
        IncomingRequest lending = Fixtures.incoming();
        try (Connection lent = other.getConnection()) {
            lending.run(() -> execute(lent, "UPDATE 1"));
            assertThat(lending.finish(200).receipts()).startsWith("1 ");
        }
        serve(() -> execute(source.getConnection(), "SET LOCAL app.tenant = 'a'"));

        assertThat(database.trips)
                .containsSequence("ROLLBACK", "remember_settings; begin_branch; SAVEPOINT sa", "UPDATE 1")
                .containsSequence("ROLLBACK", "remember_settings; begin_branch; SAVEPOINT sa; save_settings");
    }

    @Test
    void aLaterBranchDerivesItsReceipt() throws Exception {
        Connection physical = database.pool.getConnection();
        ConcordatDataSource single = new ConcordatDataSource(
                        FakePostgres.fake(DataSource.class, (method, args) -> physical))
                .withPlainPool(true);
        single.pool.lastReceipts.put(physical, Receipt.parse("shop=old:Run00000:owner:1:0"));

        String receipts = serve(() -> execute(single.getConnection(), "UPDATE 1"));
        assertThat(receipts).matches("1 shop=id:Run45678:owner:[0-9]+:[0-9a-f]{12}");
        assertThat(database.trips).hasSize(3);
    }

    @Test
    void aNewConnectionAsksForItsReceipt() throws Exception {
        try (Connection other = database.pool.getConnection()) {
            source.pool.lastReceipts.put(other, Receipt.parse("shop=old:Run00000:owner:1:0"));
            String receipts = serve(() -> execute(source.getConnection(), "UPDATE 1"));
            assertThat(receipts).isEqualTo("1 shop=id:Run45678:q");
        }
    }

    @Test
    void aSavepointInSqlSurvivesASuspension() throws Exception {
        serve(() -> {
            try (Connection reader = transaction()) {
                execute(reader, "SAVEPOINT Mine");
                execute(source.getConnection(), "UPDATE 1");
                execute(reader, "ROLLBACK TO mine");
            }
        });
        assertThat(database.trips)
                .containsSequence(
                        "UPDATE 1", "RELEASE SAVEPOINT sb; SAVEPOINT sa; SAVEPOINT \"mine\"", "ROLLBACK TO mine");
    }

    @Test
    void the64thLocalTransactionThatWritesCausesAWarning() throws Exception {
        Set<String> warnings = new HashSet<>(); // Like the real logs, it drops repeats.
        Fixtures.requestOf(handler)
                .run
                .sendWarningsTo((name, remark) -> warnings.add(ErrorNames.message(name, remark)));

        serve(() -> {
            Connection connection = transaction();
            for (int i = 0; i < 63; i++) {
                execute(connection, "UPDATE 1");
                execute(connection, "UPDATE 2");
                connection.commit();
            }
            assertThat(warnings).isEmpty();

            execute(source.getConnection(), "UPDATE 3");
            assertThat(warnings).hasSize(1);
            execute(source.getConnection(), "UPDATE 4");
        });
        assertThat(warnings).singleElement().asString().contains("subtransactions");
    }

    @Test
    void aResponseCannotBeginWhileAnOrmMayHoldChanges() throws Exception {
        handler.run(() -> {
            transaction();
            assertThat(finish()).isEqualTo("failed rollback-only");
        });
    }

    @Test
    void aResponseMayBeginAfterTheCommit() throws Exception {
        handler.run(() -> {
            transaction().commit();
            assertThat(finish()).isEqualTo("none");
        });
    }

    @Test
    void aCallbackWatchesTheWriterAndNotAnEarlierReader() throws Exception {
        FakePostgres replica = new FakePostgres();
        serve(() -> {
            execute(new ConcordatDataSource(replica.pool).withPlainPool(true).getConnection(), "SELECT 1");
            execute(source.getConnection(), "UPDATE 1");
            Concordat.afterCommit(() -> {});
        });

        OutcomeWatcher.awaitAll();
        assertThat(database.trips).contains("branch_outcome");
        assertThat(replica.trips).doesNotContain("branch_outcome");
    }

    @Test
    void aCallbackNeedsABranchThatGotAConnection() throws Exception {
        DataSource down = new ConcordatDataSource(FakePostgres.fake(DataSource.class, (method, args) -> {
                    throw new IllegalStateException("the database is down");
                }))
                .withPlainPool(true);
        String receipts = serve(() -> {
            assertThatThrownBy(down::getConnection).hasMessage("the database is down");
            Concordat.afterCommit(() -> {});
        });
        assertThat(receipts).isEqualTo("failed rollback-only");
    }

    @Test
    void aConnectionOnAnotherThreadStaysInItsRun() throws Exception {
        String receipts = serve(() -> {
            try (Connection connection = source.getConnection()) {
                FutureTask<Void> task = new FutureTask<>(() -> {
                    execute(connection, "UPDATE 1");
                    return null;
                });
                new Thread(task).start();
                task.get();
            }
        });
        assertThat(receipts).startsWith("1 ");
        assertThat(database.trips).startsWith("begin_branch; SAVEPOINT sa", "UPDATE 1");
    }

    @Test
    void aStatementFromBeforeTheRunIsRefused() throws Exception {
        try (Connection connection = source.getConnection();
                Statement statement = connection.createStatement()) {
            assertThatThrownBy(() -> serve(() -> statement.execute("UPDATE 1")))
                    .hasMessageEndingWith("[connection-shared]");
        }
        assertThat(database.trips).isEmpty();
    }

    @Test
    void aPoolOverAWrappedDataSourceIsRefused() {
        DataSource twice = new ConcordatDataSource(source).withPlainPool(true);
        assertThatThrownBy(() -> serve(twice::getConnection)).hasMessageEndingWith("[cannot-wrap]");
    }

    @ParameterizedTest
    @ValueSource(
            strings = {
                "COMMIT",
                " /* a */ commit and chain",
                "-- a\nEND",
                "rollback",
                "XA END 'a'",
                "NOTIFY a",
                "SET SESSION CHARACTERISTICS AS TRANSACTION ISOLATION LEVEL SERIALIZABLE",
                "SELECT\npg_notify('a', '')"
            })
    void someStatementsAreNotSent(String sql) throws Exception {
        String receipts = serve(() -> {
            try (Connection connection = source.getConnection()) {
                assertThatThrownBy(() -> execute(connection, sql))
                        .hasCauseInstanceOf(ConcordatException.RollbackOnly.class);
            }
        });
        assertThat(receipts).isEqualTo("failed rollback-only");
        assertThat(database.trips).isEmpty();
    }
}
