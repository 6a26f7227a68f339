package io.github.concordattx.internal.caller;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import io.github.concordattx.ConcordatException;
import java.util.List;
import java.util.concurrent.CancellationException;
import java.util.stream.IntStream;
import org.junit.jupiter.api.Test;

class LimiterTest {
    private static final long HOUR = 3_600_000;

    private final Limiter limiter = new Limiter();

    private List<Limiter.Permit> acquire(int count, String name, long leaderWait) {
        return IntStream.range(0, count)
                .mapToObj(i -> limiter.acquire(name, null, leaderWait, 0))
                .toList();
    }

    @Test
    void anInterruptedWaitLeavesNoState() {
        List<Limiter.Permit> afterOutage = acquire(4, "name", HOUR);

        Thread.currentThread().interrupt();
        assertThatThrownBy(() -> limiter.acquire("name", null, 0, HOUR)).isInstanceOf(CancellationException.class);
        assertThat(Thread.interrupted()).isTrue();

        afterOutage.forEach(Limiter.Permit::close);
        assertThat(acquire(1000, "name", 0)).hasSize(1000);
    }

    @Test
    void submittedTransactionsAreLimitedFromTheStart() {
        acquire(256, Limiter.SUBMITTED, 0);
        assertThatThrownBy(() -> acquire(1, Limiter.SUBMITTED, 0)).isInstanceOf(ConcordatException.Overloaded.class);
    }

    @Test
    void aSlowClusterDoesNotRestoreTheLimitOfSubmittedTransactions() {
        Limiter.Limit limit = new Limiter.Limit(Limiter.SUBMITTED);
        limit.decrease(20, "an outage");
        limit.growIfStalled();

        Limiter.Permit permit = limiter.acquire(Limiter.SUBMITTED, null, 0, 0);
        permit.exhausted = "a timeout";
        limit.running = 100;
        limit.adjust(permit, permit.grantedAt);

        permit.exhausted = null;
        permit.committed = true;
        for (int i = 0; i < 100; i++) {
            limit.adjust(permit, permit.grantedAt + HOUR);
        }
        assertThat(limit.value).isLessThan(30);
    }
}
