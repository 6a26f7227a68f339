package io.github.concordattx;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import io.github.concordattx.internal.support.Timers;
import io.github.concordattx.internal.wire.Signing;
import io.github.concordattx.internal.wire.Terms;
import io.github.concordattx.internal.wire.Waits;
import java.net.SocketTimeoutException;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.SQLException;
import java.util.List;
import java.util.concurrent.atomic.AtomicInteger;
import javax.sql.DataSource;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;

/** How a branch reacts to slow statements, lost sessions and maintenance. test/sdk has real lock waits. */
class WaitsTest {
    private static final String UPDATE = "UPDATE t SET n = ?";

    private final FakePostgres database = new FakePostgres();
    private final AtomicInteger checkouts = new AtomicInteger();
    private final DataSource pool = FakePostgres.fake(DataSource.class, (_, _) -> {
        checkouts.incrementAndGet();
        assertThat(database.inUse).hasValue(0);
        return database.pool.getConnection();
    });
    private final ConcordatDataSource source = new ConcordatDataSource(pool).withPlainPool(true);

    private static IncomingRequest incoming(Waits waits, long timeout) throws Service.Answered {
        Terms terms = new Terms("id", "Run45678", timeout, 1, System.currentTimeMillis() + timeout, waits, 0, false);
        String header = Signing.sign("GET", terms, null, null, Fixtures.WIRE_KEYS.first())
                .value();
        return Service.builder()
                .signingKeys(Fixtures.KEYS)
                .build()
                .join(
                        Route.ACCEPT,
                        "GET",
                        "/",
                        name -> name.equals(OutgoingCall.TRANSACTION) ? List.of(header) : List.of());
    }

    private static void update(Connection connection, String value) throws SQLException {
        try (connection;
                PreparedStatement statement = connection.prepareStatement(UPDATE)) {
            statement.setString(1, value);
            statement.execute();
        }
    }

    /** Runs a handler that ignores its error, and returns the response header. */
    private static String ignoringErrors(IncomingRequest request, Action<SQLException> handler) {
        try {
            request.run(handler);
        } catch (SQLException _) {
            // The run must have recorded what matters.
        }
        return request.finish(200).receipts();
    }

    private void slowDown(String statement, long millis) {
        database.interceptor = sql -> Timers.sleep(sql.contains(statement) ? millis : 0);
    }

    private void refuseBegins(int times) {
        AtomicInteger left = new AtomicInteger(times);
        database.interceptor = sql -> {
            if (sql.contains("begin_branch") && left.getAndDecrement() > 0) {
                throw new SQLException("concordat: the database is being drained [database-interrupted]", "YC009");
            }
        };
    }

    @ParameterizedTest
    @CsvSource({"SHORT, ;error=slow-statement", "LIMITED, 1 shop="})
    void aSlowStatementFailsOnlyAShortRun(Waits waits, String expected) throws Exception {
        slowDown(UPDATE, 5);
        assertThat(ignoringErrors(incoming(waits, 60_000), () -> update(source.getConnection(), "1")))
                .contains(expected);
    }

    @ParameterizedTest
    @CsvSource({
        "SELECT PG_ADVISORY_LOCK(1), ;error=slow-statement",
        "SET ROLE tenant, ;error=slow-statement",
        "SELECT 1, 1 shop="
    })
    void aBorrowedConnectionIsCheckedIfItsSessionHasState(String earlier, String expected) throws Exception {
        Connection connection = source.getConnection();
        connection.createStatement().execute(earlier);
        slowDown(UPDATE, 5);
        assertThat(ignoringErrors(incoming(Waits.LONG, 60_000), () -> update(connection, "1")))
                .contains(expected);
    }

    @ParameterizedTest
    @CsvSource({"57P01, false, true", "08006, false, true", "08006, true, false", "08P01, false, false"})
    void onlyALostSessionIsAConflict(String state, boolean timedOut, boolean isConflict) throws Exception {
        database.interceptor = sql -> {
            if (sql.contains(UPDATE)) {
                throw new SQLException("failed", state, timedOut ? new SocketTimeoutException() : null);
            }
        };
        String header = ignoringErrors(incoming(Waits.LONG, 60_000), () -> update(source.getConnection(), "1"));
        assertThat(header.startsWith("failed conflict connection-lost")).isEqualTo(isConflict);
    }

    @Test
    void aRunThatExpiresDuringItsPrepareFails() throws Exception {
        slowDown("PREPARE TRANSACTION", 1000);
        assertThat(ignoringErrors(incoming(Waits.LONG, 1000), () -> update(source.getConnection(), "1")))
                .contains(";error=transaction-timeout");
    }

    @Test
    void aStatementFollowsTheBeginToItsNextConnectionWithItsParameters() throws Exception {
        refuseBegins(2);
        IncomingRequest request = incoming(Waits.LONG, 60_000);
        assertThatThrownBy(() -> request.run(() -> update(source.getConnection(), "missing")))
                .hasMessage("no such table");
        request.finish(500);
        assertThat(checkouts).hasValue(3);
        assertThat(database.inUse).hasValue(0);
    }

    @Test
    void aBranchKeepsAConnectionToWhichTheApplicationHasAReference() throws Exception {
        refuseBegins(2);
        String header = ignoringErrors(incoming(Waits.LONG, 60_000), () -> {
            Connection connection = source.getConnection();
            assertThat(connection.getMetaData()).isNotNull();
            update(connection, "1");
        });
        assertThat(header).startsWith("1 shop=");
        assertThat(checkouts).hasValue(1);
    }

    @Test
    void aWaitForMaintenanceEndsBeforeTheRun() throws Exception {
        refuseBegins(Integer.MAX_VALUE);
        assertThat(ignoringErrors(incoming(Waits.LONG, 3000), () -> update(source.getConnection(), "1")))
                .startsWith("failed conflict interrupted")
                .contains(";error=database-interrupted");
        assertThat(database.inUse).hasValue(0);
    }
}
