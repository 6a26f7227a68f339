package io.github.concordattx.internal.caller;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import io.github.concordattx.ConcordatException;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.List;
import java.util.PriorityQueue;
import java.util.Queue;
import java.util.Random;
import java.util.concurrent.CancellationException;
import java.util.logging.Logger;
import java.util.stream.IntStream;
import org.junit.jupiter.api.Test;

class LimiterTest {
    private static final long HOUR = 3_600_000;
    private static final long INCIDENT_LENGTH = 5000;

    private long now;
    private Limiter limiter = new Limiter(() -> now);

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
        acquire(32, Limiter.SUBMITTED, 0);
        assertThatThrownBy(() -> acquire(1, Limiter.SUBMITTED, 0)).isInstanceOf(ConcordatException.Overloaded.class);
    }

    @Test
    void theLimitOfSubmittedTransactionsReturnsToItsInitialValue() {
        acquire(1, Limiter.SUBMITTED, HOUR);
        now += 60_000;
        acquire(31, Limiter.SUBMITTED, 0);
        assertThatThrownBy(() -> acquire(1, Limiter.SUBMITTED, 0)).isInstanceOf(ConcordatException.Overloaded.class);
    }

    @Test
    void theWarningRepeatsEachMinute() {
        List<String> warnings = new ArrayList<>();
        Logger logger = Logger.getLogger("io.github.concordattx.Transaction");
        logger.setFilter(entry -> !warnings.add(entry.getMessage()));
        try {
            acquire(4, "checkout", HOUR);
            for (; now < 150_000; now += 1000) {
                assertThatThrownBy(() -> acquire(1, "checkout", HOUR))
                        .isInstanceOf(ConcordatException.Overloaded.class);
            }
        } finally {
            logger.setFilter(null);
        }

        assertThat(warnings).hasSize(3);
        assertThat(warnings.get(2)).contains("checkout to 4 (this client has rejected 120 runs");
    }

    private record Durations(long shortest, long longest, long timeout) {}

    /** How a run fails, other than by overload. The first two are the application's own errors. */
    private enum Failure {
        EARLY,
        LATE,
        TIMEOUT
    }

    /** A healthy application after one incident, which is either an outage of the cluster or a full pool. */
    private record Traffic(Durations durations, int perSecond, double failing, Failure failure, boolean isOutage) {}

    /** The end of a run, or of its wait. */
    private record Due(long time, Limiter.Permit permit) {}

    private static List<Traffic> grid() {
        List<Traffic> cells = new ArrayList<>();
        for (Durations durations : List.of(
                new Durations(100, 300, 10_000),
                new Durations(1000, 4000, 10_000),
                new Durations(5000, 30_000, 60_000))) {
            for (int perSecond : List.of(5, 20, 100)) {
                for (double failing : List.of(0.1, 0.5, 1.0)) {
                    for (Failure failure : Failure.values()) {
                        cells.add(new Traffic(durations, perSecond, failing, failure, true));
                        cells.add(new Traffic(durations, perSecond, failing, failure, false));
                    }
                }
            }
        }
        return cells;
    }

    @Test
    void aLimitLastsOnlyAsLongAsItsEvidence() {
        for (Traffic traffic : grid()) {
            limiter = new Limiter(() -> now);
            assertThat(lastDelay(traffic)).as("%s", traffic).isBetween(1L, INCIDENT_LENGTH + 60_000);
        }
    }

    /** Returns the last time at which a run was waiting. */
    private long lastDelay(Traffic traffic) {
        Queue<Due> waiting = new ArrayDeque<>();
        Queue<Due> running = new PriorityQueue<>(Comparator.comparingLong(Due::time));
        Random random = new Random(1);
        long interval = 1000 / traffic.perSecond();
        long nextArrival = 0;
        long lastDelay = 0;

        for (now = traffic.isOutage() ? INCIDENT_LENGTH : 0; now < INCIDENT_LENGTH + 75_000; now += 10) {
            for (; nextArrival <= now; nextArrival += interval) {
                Limiter.Permit permit = limiter.request("name", now - nextArrival);
                waiting.add(new Due(now + traffic.durations().timeout() / 2, permit));
            }
            while (!running.isEmpty() && running.element().time() <= now) {
                running.remove().permit().close();
            }

            while (!waiting.isEmpty() && waiting.element().permit().isGranted()) {
                running.add(begin(waiting.remove().permit(), traffic, random));
            }
            if (!waiting.isEmpty()) {
                lastDelay = now;
            }
            while (!waiting.isEmpty() && waiting.element().time() <= now) {
                waiting.remove().permit().close();
            }
        }
        return lastDelay;
    }

    /** Chooses the result of a run that begins now, and returns its end. */
    private Due begin(Limiter.Permit permit, Traffic traffic, Random random) {
        if (now + 1000 <= INCIDENT_LENGTH) {
            permit.exhausted = "pool";
            return new Due(now + 1000, permit);
        }

        Durations durations = traffic.durations();
        long took = random.nextLong(durations.shortest(), durations.longest());
        permit.committed = random.nextDouble() >= traffic.failing();
        if (!permit.committed && traffic.failure() != Failure.LATE) {
            took = traffic.failure() == Failure.TIMEOUT ? durations.timeout() : 50;
        }
        return new Due(now + took, permit);
    }
}
