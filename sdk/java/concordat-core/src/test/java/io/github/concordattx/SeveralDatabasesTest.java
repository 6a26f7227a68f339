package io.github.concordattx;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import com.sun.net.httpserver.HttpServer;
import io.github.concordattx.internal.support.Parallel;
import java.io.IOException;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.Collections;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Phaser;
import java.util.concurrent.atomic.AtomicBoolean;
import javax.sql.DataSource;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.postgresql.ds.PGSimpleDataSource;

/** Tests how a request's branches are prepared and settled in parallel, and on which threads. */
@Timeout(value = 60, threadMode = Timeout.ThreadMode.SEPARATE_THREAD)
class SeveralDatabasesTest {
    /** Serves as the answer to a Status and to a Submit. */
    private static final String ANSWER =
            "{'cluster_id': 'c', 'ready': true, 'leader': 'n1', 'index': '1', 'outcome': 'COMMIT'}";

    private static final String PREPARE = "PREPARE TRANSACTION";
    private static final String COMMIT = "COMMIT PREPARED 'id:Run45678:q'";
    private static final String ROLLBACK = "ROLLBACK PREPARED 'id:Run45678:q'";

    private final FakePostgres first = new FakePostgres();
    private final FakePostgres second = new FakePostgres();
    private final List<FakePostgres> databases = List.of(first, second);
    /** The threads that have sent a statement. */
    private final Set<Thread> threads = ConcurrentHashMap.newKeySet();

    private HttpServer node;
    private Transaction transaction;

    @BeforeEach
    void start() throws IOException {
        databases.forEach(database -> database.interceptor = sql -> threads.add(Thread.currentThread()));

        node = HttpServer.create(new InetSocketAddress(InetAddress.getLoopbackAddress(), 0), 0);
        node.createContext("/", exchange -> {
            exchange.sendResponseHeaders(200, 0);
            exchange.getResponseBody().write(ANSWER.replace('\'', '"').getBytes(UTF_8));
            exchange.close();
        });
        node.start();

        String url = "http://127.0.0.1:" + node.getAddress().getPort();
        transaction = Concordat.builder().nodes(List.of(url)).build().transaction();
    }

    @AfterEach
    void stop() {
        node.stop(0);
        databases.forEach(database -> assertThat(database.inUse).hasValue(0));
    }

    @SuppressWarnings("serial")
    private static DataSource knownPool(FakePostgres database) {
        return new ConcordatDataSource(new PGSimpleDataSource() {
            @Override
            public Connection getConnection(String user, String password) throws SQLException {
                return database.pool.getConnection();
            }
        });
    }

    private static void write(DataSource source) throws SQLException {
        try (Connection connection = source.getConnection();
                Statement statement = connection.createStatement()) {
            statement.execute("UPDATE 1");
        }
    }

    private void writeBoth() throws SQLException {
        write(knownPool(first));
        write(knownPool(second));
    }

    /** Runs {@code event} whenever the database receives a statement that contains {@code text}. */
    private static void during(FakePostgres database, String text, Action<SQLException> event) {
        FakePostgres.Interceptor earlier = database.interceptor;
        database.interceptor = sql -> {
            earlier.accept(sql);
            if (sql.contains(text)) {
                event.run();
            }
        };
    }

    /** Blocks a matching statement until both databases have received it, which proves that they run in parallel. */
    private void meetAt(String text) {
        Phaser both = new Phaser(2);
        databases.forEach(database -> during(database, text, both::arriveAndAwaitAdvance));
    }

    private void checkCommitted() {
        databases.forEach(database -> assertThat(database.trips).endsWith(COMMIT));
    }

    @Test
    void preparesAndCommitsOverlap() throws SQLException {
        meetAt(PREPARE);
        meetAt(COMMIT);
        transaction.run(this::writeBoth);
        checkCommitted();
    }

    @Test
    void oneDatabaseNeedsNoThread() throws SQLException {
        transaction.run(() -> {
            knownPool(first).getConnection().close(); // This branch never begins, so it needs no thread.
            write(knownPool(second));
        });
        assertThat(second.trips).endsWith(COMMIT);
        assertThat(threads).containsExactly(Thread.currentThread());
    }

    @Test
    void anUnknownPoolStaysOnTheThreadOfItsRequest() throws SQLException {
        transaction.run(() -> {
            write(knownPool(first));
            write(new ConcordatDataSource(second.pool).withPlainPool(true));
        });
        checkCommitted();
        assertThat(threads).containsExactly(Thread.currentThread());
    }

    @ParameterizedTest
    @CsvSource({"0, false", "1, false", "0, true", "1, true"})
    void aFailedPrepareRollsBackEveryBranch(int failing, boolean unchecked) {
        meetAt(PREPARE);
        during(databases.get(failing), PREPARE, () -> {
            if (unchecked) {
                throw new IllegalStateException("on purpose");
            }
            throw new SQLException("on purpose", "23505");
        });

        assertThatThrownBy(() -> transaction.run(this::writeBoth))
                .isInstanceOf(unchecked ? IllegalStateException.class : ConcordatException.RollbackOnly.class)
                .hasMessageContaining("on purpose");
        assertThat(databases.get(failing).trips).contains("ROLLBACK");
        assertThat(databases.get(1 - failing).trips).endsWith(ROLLBACK);
    }

    @ParameterizedTest
    @CsvSource({"false", "true"})
    void aServiceRollsBackEveryBranchToo(boolean unchecked) throws SQLException {
        meetAt(PREPARE);
        during(first, PREPARE, () -> {
            if (unchecked) {
                throw new IllegalStateException("on purpose");
            }
            throw new SQLException("on purpose", "23505");
        });

        IncomingRequest handler = Fixtures.incoming();
        handler.run(this::writeBoth);
        assertThat(handler.finish(200).receipts()).startsWith("failed rollback-only");
        assertThat(second.trips).endsWith(ROLLBACK);
    }

    /** Interrupts the caller, and delays the second database until the caller is waiting for it. */
    private void interruptDuring(String text) {
        Thread caller = Thread.currentThread();
        AtomicBoolean interrupted = new AtomicBoolean();
        during(first, text, () -> {
            caller.interrupt();
            interrupted.set(true);
        });
        during(second, text, () -> {
            while (!interrupted.get() || caller.getState() != Thread.State.WAITING) {
                Thread.onSpinWait();
            }
            assertThat(second.inUse).hasValue(1);
        });
    }

    @Test
    void anInterruptDuringThePrepareRollsBackEveryBranch() {
        interruptDuring(PREPARE);
        assertThatThrownBy(() -> transaction.run(this::writeBoth)).hasMessageContaining("interrupt");
        assertThat(Thread.interrupted()).isTrue();
        databases.forEach(database -> assertThat(database.trips).endsWith(ROLLBACK));
    }

    @Test
    void anInterruptDuringTheCommitCommitsEveryBranch() throws SQLException {
        interruptDuring(COMMIT);
        transaction.run(this::writeBoth);
        assertThat(Thread.interrupted()).isTrue();
        checkCommitted();
    }

    @Test
    void withoutAFreeThreadTheRequestDoesTheWork() {
        withAllThreadsBusy(() -> transaction.run(this::writeBoth));
        checkCommitted();
        assertThat(threads).containsExactly(Thread.currentThread());
    }

    private static void withAllThreadsBusy(Action<SQLException> action) {
        Thread caller = Thread.currentThread();
        CompletableFuture<Boolean> done = new CompletableFuture<>();
        Parallel.map(Collections.nCopies(Parallel.MAX_THREADS + 1, action), item -> true, item -> {
            if (caller.equals(Thread.currentThread()) && !done.isDone()) {
                try {
                    item.run();
                } catch (SQLException e) {
                    throw new AssertionError(e);
                } finally {
                    done.complete(true);
                }
            }
            return done.join();
        });
    }
}
