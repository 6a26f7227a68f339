package io.github.concordattx;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import io.github.concordattx.internal.wire.ResponseHeader;
import io.github.concordattx.internal.wire.SignedHeader;
import io.github.concordattx.internal.wire.Signing;
import io.github.concordattx.internal.wire.Ticket;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.net.ConnectException;
import java.net.SocketTimeoutException;
import java.net.URI;
import java.net.http.HttpConnectTimeoutException;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import javax.sql.DataSource;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;

/**
 * Tests holds in situations that the black-box suite cannot set up: special pools, JDBC objects that outlive a call,
 * and two services in one JVM.
 */
class HoldTest {
    private final FakePostgres database = new FakePostgres();
    private final DataSource source = new ConcordatDataSource(database.pool).withPlainPool(true);
    private final Service service = orders().build();
    private List<Ticket> tickets = List.of();

    private static Service.Builder orders() {
        return Service.builder().signingKeys(Fixtures.KEYS).name("orders");
    }

    private IncomingRequest.Reply call(Service callee, Action<Exception> handler) throws Exception {
        try {
            IncomingRequest request = callee.join(Route.ACCEPT, "GET", "/", Fixtures.headers(tickets));
            request.run(handler);
            IncomingRequest.Reply reply = request.finish(200);
            tickets = ResponseHeader.parse(reply.receipts()).tickets();
            return reply;
        } catch (Service.Answered answered) {
            return answered.reply();
        }
    }

    private static void update(DataSource pool) throws SQLException {
        execute(pool, "UPDATE 1");
    }

    private static void execute(DataSource pool, String sql) throws SQLException {
        try (Connection connection = pool.getConnection();
                Statement statement = connection.createStatement()) {
            statement.execute(sql);
        }
    }

    @AfterEach
    void aStopReturnsTheConnections() {
        service.stop();
        assertThat(database.inUse).hasValue(0);
    }

    @Test
    void whatAHandlerHasKeptCannotReachTheHold() throws Exception {
        List<Statement> kept = new ArrayList<>();
        call(service, () -> {
            update(source);
            kept.add(source.getConnection().createStatement());
        });
        database.trips.clear();

        assertThatThrownBy(() -> kept.get(0).execute("UPDATE 2")).hasMessageEndingWith("[request-ended]");
        kept.get(0).getConnection().rollback();
        call(
                service,
                () -> assertThatThrownBy(() -> kept.get(0).execute("UPDATE 2"))
                        .hasMessageContaining("another transaction"));
        assertThat(database.trips).isEmpty();
    }

    @Test
    void aServiceWithTheSameNameInTheSameProcessDoesNotJoin() throws Exception {
        call(service, () -> update(source));
        assertThat(call(orders().build(), () -> {}).status()).isEqualTo(421);
    }

    @Test
    void aCallThatEndsWhileItsHoldIsBeingDroppedFails() throws Exception {
        IncomingRequest incoming = service.join(Route.ACCEPT, "GET", "/", Fixtures.headers(tickets));
        incoming.run(() -> update(source));
        Thread drop = new Thread(Fixtures.requestOf(incoming).hold()::drop);

        // Holding the monitor pauses the drop after it has ended the hold, but before it fails the request.
        synchronized (Fixtures.requestOf(incoming).run) {
            drop.start();
            while (drop.isAlive() && drop.getState() != Thread.State.BLOCKED) {
                Thread.onSpinWait();
            }
            assertThat(incoming.finish(200).receipts()).startsWith("failed conflict lost-hold");
        }
        drop.join();
    }

    @Test
    void aFailedFirstCallIsHeldWithoutItsWritesAndCallbacks() throws Exception {
        BlockingQueue<Outcome> outcomes = new LinkedBlockingQueue<>();
        IncomingRequest incoming = service.join(Route.ACCEPT, "GET", "/", Fixtures.headers(tickets));
        incoming.run(() -> {
            update(source);
            Concordat.afterCompletion(outcomes::add);
        });

        assertThat(incoming.finish(404).receipts()).contains(";hold=orders@", ";read-only");
        assertThat(database.trips).last().asString().endsWith("ROLLBACK TO SAVEPOINT scall_1");
        assertThat(database.inUse).hasValue(1);
        assertThat(outcomes.poll(1, TimeUnit.MINUTES)).isEqualTo(Outcome.ABORT); // another thread runs the callback
        assertThat(outcomes).isEmpty();
    }

    @Test
    void onlyAFailureToConnectIsTriedAgain() throws Exception {
        call(service, () -> update(source));
        call(service, () -> {
            assertThat(triesAfter(new ConnectException("Connection refused"))).isEqualTo(16);
            assertThat(triesAfter(new HttpConnectTimeoutException("timed out"))).isEqualTo(16);
            assertThat(triesAfter(new SocketTimeoutException("Connect timed out")))
                    .isEqualTo(16);
            assertThat(triesAfter(new SocketTimeoutException("Read timed out"))).isEqualTo(1);
            assertThat(triesAfter(new IOException("Connection reset"))).isEqualTo(1);
        });
    }

    private static int triesAfter(IOException error) {
        AtomicInteger tries = new AtomicInteger();
        Transport<Void> failing = message -> {
            tries.incrementAndGet();
            throw new UncheckedIOException(error);
        };
        try (OutgoingCall call = OutgoingCall.begin()) {
            assertThatThrownBy(() -> call.send(URI.create("http://stock"), "POST", Map.of(), failing))
                    .hasCause(error);
        }
        return tries.get();
    }

    private String drop() {
        try {
            service.endHold(null, "OPTIONS", Fixtures.headers(tickets, SignedHeader.End.DROP));
            throw new AssertionError("the drop has no answer");
        } catch (Service.Answered answered) {
            return answered.reply().receipts();
        }
    }

    @Test
    void aSecondDropCannotReportTheReads() throws Exception {
        call(service, () -> update(source));
        assertThat(drop()).startsWith("none;");
        assertThat(drop()).startsWith("failed conflict lost-hold;");
    }

    @Test
    void aDropDuringACallCannotReportTheReads() throws Exception {
        call(service, () -> update(source));
        call(service, () -> assertThat(drop()).startsWith("failed conflict lost-hold;"));
    }

    @Test
    void aBranchOfAForgottenStepStaysOpenWithoutItsWrites() throws Exception {
        FakePostgres other = new FakePostgres();
        call(service, () -> update(source));
        List<Ticket> first = tickets;
        call(service, () -> update(new ConcordatDataSource(other.pool).withPlainPool(true)));

        tickets = first;
        call(service, () -> {});
        assertThat(other.trips).last().asString().endsWith("ROLLBACK TO SAVEPOINT scall_2");
        assertThat(other.inUse).hasValue(1);

        drop();
        assertThat(other.inUse).hasValue(0);
    }

    @Test
    void aCallThatFailsAfterAWriteNeedsTheAnswerToItsDrop() throws Exception {
        Transport<String> gateway = message -> {
            if (message.method().equals("OPTIONS")) {
                throw new IOException("the answer is lost");
            }

            String header = message.headers().get(OutgoingCall.TRANSACTION).get(0);
            String written = Signing.verify(message.method(), header, Fixtures.WIRE_KEYS, System.currentTimeMillis())
                    .signResponse("none;hold=stock@Holder7890123456.Step567890123456");
            return new Transport.Response<>("", 404, name -> List.of(written), () -> "", () -> {});
        };

        IncomingRequest.Reply reply = call(service, () -> {
            try (OutgoingCall call = OutgoingCall.begin()) {
                call.send(URI.create("http://stock/"), "POST", Map.of(), gateway);
            }
        });
        assertThat(reply.receipts()).startsWith("failed conflict lost-hold;");
    }

    @Test
    void aSingleThreadCannotHold() throws Exception {
        assertThat(call(orders().threads(1).build(), () -> {}).text()).contains("cannot hold", "threads");
    }

    @Test
    void aDrainingServiceServesItsHoldsAndTakesNoNewOnes() throws Exception {
        call(service, () -> update(source));
        service.drain(Duration.ZERO);
        assertThat(call(service, () -> update(source)).status()).isEqualTo(200);

        tickets = List.of();
        assertThat(call(service, () -> {}).receipts()).startsWith("busy;");
    }

    @Test
    void aConnectionWithATenantFromBeforeTheRequestCannotHold() throws Exception {
        try (Connection connection = source.getConnection()) {
            connection.createStatement().execute("SET app.tenant = 'ann'");
            assertThat(call(
                                    service,
                                    () -> assertThatThrownBy(connection::createStatement)
                                            .isInstanceOf(SQLException.class))
                            .text())
                    .contains("cannot hold", "session");
        }
    }

    /** The database reports any earlier write, even a rolled-back one. It must not be attributed to a later read. */
    private void checkFailedReadAfterAViewHasWritten(int status) throws Exception {
        database.hasWritten = true;
        IncomingRequest first = service.join(Route.ACCEPT, "GET", "/", Fixtures.headers(tickets));
        first.run(() -> execute(source, "TABLE a_view"));
        tickets = ResponseHeader.parse(first.finish(status).receipts()).tickets();

        database.hasWritten = false; // the questions about the second call
        IncomingRequest.Reply reply = call(service, () -> {
            execute(source, "SELECT 1");
            assertThatThrownBy(() -> execute(source, "TABLE missing")).hasMessage("no such table");
        });
        assertThat(reply.status()).isEqualTo(200);
        assertThat(database.texts).anyMatch(sql -> sql.contains("shared_reads_have_written(2,"));
    }

    @Test
    void aFailedReadIsOrdinaryAfterAnEarlierCallHasWrittenThroughAView() throws Exception {
        checkFailedReadAfterAViewHasWritten(200);
    }

    @Test
    void aFailedReadIsOrdinaryAfterTheWriteOfAViewWasRolledBackWithItsCall() throws Exception {
        checkFailedReadAfterAViewHasWritten(404);
    }

    @Test
    void readsShareWithoutAQuestionAfterACallThatHasOnlyRead() throws Exception {
        call(service, () -> execute(source, "SELECT 1"));
        call(service, () -> {
            execute(source, "SELECT 2");
            execute(source, "SELECT 3");
        });
        assertThat(database.trips).containsSequence("SELECT 2", "SELECT 3");
    }
}
