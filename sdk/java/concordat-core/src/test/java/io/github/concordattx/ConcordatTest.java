package io.github.concordattx;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import io.github.concordattx.internal.caller.Coordinator;
import io.github.concordattx.internal.caller.Options;
import io.github.concordattx.internal.request.Context;
import io.github.concordattx.internal.support.Timers;
import java.net.URI;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.TimeoutException;
import javax.sql.DataSource;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;

class ConcordatTest {
    private final IncomingRequest handler = Fixtures.incoming();
    private final Context run = Context.of(Fixtures.requestOf(handler));

    @AfterEach
    void leavesNoContext() {
        Fixtures.requestOf(handler).close();
        assertThat(Context.current()).isNull();
    }

    @Test
    void aGuardedTaskMustBePropagatedOrOutside() {
        List<Optional<String>> ids = new ArrayList<>();
        Runnable task = () -> {
            Context.currentRequest();
            ids.add(Concordat.currentId());
        };
        assertThatThrownBy(Context.call(run, () -> Concordat.guard(task))::run)
                .isInstanceOf(ConcordatException.NoTransaction.class);
        Context.call(run, () -> Concordat.guard(Concordat.propagate(task))).run();
        Context.call(run, () -> Concordat.guard(() -> Concordat.outside(task::run)))
                .run();
        assertThat(ids).containsExactly(Optional.of("id"), Optional.empty());
    }

    @Test
    void aFailingCallbackDoesNotStopTheNext() {
        List<Outcome> seen = new ArrayList<>();
        Context.run(run, () -> {
            Concordat.afterCommit(() -> {
                throw new IllegalStateException("failed on purpose");
            });
            Concordat.afterCompletion(seen::add);
        });
        Fixtures.requestOf(handler).complete(Outcome.COMMIT);
        assertThat(seen).containsExactly(Outcome.COMMIT);
    }

    @Test
    void anErrorDoesNotRevealTheQueryOrTheUser() {
        try (OutgoingCall call = Context.call(run, OutgoingCall::begin)) {
            assertThatThrownBy(() -> call.send(
                            URI.create("https://me:secret@shop/orders?key=secret"),
                            "GET",
                            Map.of(),
                            message -> new Transport.Response<>("", 200, name -> List.of(), () -> "", () -> {})))
                    .isInstanceOf(ConcordatException.MissingReceipt.class)
                    .hasMessageContaining("https://shop/orders responded with status 200")
                    .hasMessageNotContaining("secret");
        }
    }

    @Test
    void whatWouldCommitAloneIsRefusedInARun() {
        Transaction transaction = Concordat.builder().build().transaction();
        DataSource source = new ConcordatDataSource(new FakePostgres().pool);
        Context.run(run, () -> {
            assertThatThrownBy(() -> transaction.submit(Map.of("kv", "1"))).hasMessageContaining("addPayload");
            assertThatThrownBy(() -> source.getConnection("user", "")).hasMessageContaining("commit independently");
        });
    }

    @Test
    void mistakesInTheConfigurationAreExplained() {
        Transaction transaction = Concordat.builder().build().transaction();
        assertThatThrownBy(() -> transaction.run(() -> {})).hasMessageContaining("CONCORDAT_HTTP_NODES");
        assertThatThrownBy(() -> transaction.timeout(Duration.ofSeconds(61))).hasMessageContaining("60 s");
        assertThatThrownBy(() -> Concordat.builder().nodes(List.of("node:7201")))
                .hasMessageContaining("https://");
        Concordat.Builder builder =
                Concordat.builder().nodes(List.of("https://node")).credentials(Path.of("hunter2"));
        assertThatThrownBy(() -> builder.build().get("id"))
                .hasMessageContaining("cannot find the credentials")
                .hasMessageNotContaining("hunter2")
                .rootCause()
                .hasMessageNotContaining("hunter2");
    }

    @Test
    void aTransactionIsNamedAfterThePlaceOfItsFunction() {
        List<String> names = new ArrayList<>();
        Transaction transaction = new Concordat(FakePostgres.fake(Coordinator.class, (method, args) -> {
                    names.add(((Options) args[0]).name());
                    return null;
                }))
                .transaction();

        for (String captured : List.of("a", "b")) {
            transaction.run(() -> names.add(captured));
        }
        transaction.run(() -> {});
        assertThat(names.get(0))
                .isEqualTo(names.get(1))
                .isNotEqualTo(names.get(2))
                .matches(".*ConcordatTest.aTransactionIsNamed\\w+:[0-9]+");
    }

    @Test
    void anAlarmLeavesNoInterrupt() {
        assertThatThrownBy(() -> Timers.within(1, () -> {
                    Timers.sleep(600_000);
                    return null;
                }))
                .isInstanceOf(TimeoutException.class);
        assertThat(Thread.interrupted()).isFalse();
    }
}
