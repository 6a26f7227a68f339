package io.github.concordattx;

import static org.assertj.core.api.Assertions.assertThat;

import io.github.concordattx.internal.wire.Signing;
import io.github.concordattx.internal.wire.Terms;
import io.github.concordattx.internal.wire.Waits;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.List;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;

/** When the library calls await_writers. The suite in test/sdk has the waits themselves. */
class ReadWaitsTest {
    private static final String READ = "SELECT n FROM coupons WHERE id = 1";
    private static final String WRITE = "UPDATE coupons SET n = 0";

    private final FakePostgres database = new FakePostgres();
    private final ConcordatDataSource source = new ConcordatDataSource(database.pool).withPlainPool(true);
    private final Service service = Service.builder().signingKeys(Fixtures.KEYS).build();

    private void execute(String... statements) throws SQLException {
        try (Connection connection = source.getConnection();
                Statement statement = connection.createStatement()) {
            for (String sql : statements) {
                statement.execute(sql);
            }
        }
    }

    /** Runs a handler that ignores its error, and returns the response header. */
    private String serve(String... statements) throws Service.Answered {
        Terms terms =
                new Terms("id", "Run45678", 60_000, 1000, System.currentTimeMillis() + 60_000, Waits.LONG, 0, false);
        String header = Signing.sign("POST", terms, null, null, Fixtures.WIRE_KEYS.first())
                .value();
        IncomingRequest request = service.join(
                Route.ACCEPT, "POST", "/", name -> name.equals(OutgoingCall.TRANSACTION) ? List.of(header) : List.of());

        try {
            request.run(() -> execute(statements));
        } catch (SQLException _) {
            // The run must have recorded what matters.
        }
        return request.finish(200).receipts();
    }

    /** Lets the pool learn that the read decides a write. */
    private void learn() throws Service.Answered {
        serve(READ, WRITE);
        database.trips.clear();
    }

    private long waits() {
        return database.trips.stream()
                .filter(trip -> trip.contains("await_writers"))
                .count();
    }

    @Test
    void aReadThatNoWriteFollowsStopsWaiting() throws Exception {
        for (int n = 0; n < 25; n++) {
            serve(READ, "UPDATE orders SET n = 0");
        }
        assertThat(waits()).isEqualTo(20);

        learn();
        serve(READ, READ + " FOR UPDATE");
        assertThat(waits()).isOne();
    }

    @Test
    void onlyAWriteToAStaleTableIsAConflict() throws Exception {
        database.undecidedTable = "Coupons";
        assertThat(serve(READ, "UPDATE orders SET n = 0")).startsWith("1 shop=");
        assertThat(serve(READ, WRITE))
                .startsWith("failed conflict lock-timeout")
                .contains("stale-read");
    }

    @ParameterizedTest
    @CsvSource({"POST, true, 1", "GET, true, 0", "HEAD, true, 0", "POST, false, 0"})
    void anOrdinaryRequestWaitsBeforeADecidingRead(String method, boolean option, int expected) throws Exception {
        learn();
        service.serveOrdinary(Route.ACCEPT.withReadWaits(option), method, () -> execute(READ, "SELECT n FROM orders"));
        assertThat(waits()).isEqualTo(expected);
    }

    @Test
    void outsideWorkAndJobsNeverWait() throws Exception {
        learn();
        execute(READ);
        service.serveOrdinary(null, "POST", () -> Concordat.outside(() -> execute(READ)));
        assertThat(waits()).isZero();
    }

    @ParameterizedTest
    @CsvSource({"42883, 1", "57014, 2"})
    void aFailedWaitLeavesAnOrdinaryTransactionIntact(String state, int expected) throws Exception {
        learn();
        database.interceptor = sql -> {
            if (sql.contains("await_writers")) {
                throw new SQLException("failed", state);
            }
        };
        service.serveOrdinary(null, "POST", () -> {
            try (Connection connection = source.getConnection()) {
                connection.setAutoCommit(false);
                connection.createStatement().execute(READ);
                connection.createStatement().execute(READ);
            }
        });

        assertThat(database.trips)
                .startsWith(
                        "SAVEPOINT swait; await_writers; RELEASE SAVEPOINT swait",
                        "ROLLBACK TO SAVEPOINT swait; RELEASE SAVEPOINT swait",
                        READ);
        assertThat(waits()).as("a pool without the routine forgets its reads").isEqualTo(expected);
    }

    @ParameterizedTest
    @CsvSource({"SELECT Announce(1), 1 shop=", "SELECT announcement(1), none"})
    void aBranchThatMayHaveNotifiedIsPrepared(String sql, String expected) throws Exception {
        database.onlyReads = true;
        database.notifyingCode = "\\bannounce\\b";
        assertThat(serve(sql)).startsWith(expected);
    }
}
