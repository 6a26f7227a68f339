package io.github.concordattx;

import io.github.concordattx.internal.caller.TestModeCoordinator;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;

/**
 * Runs transactions in tests, without a cluster, agent or key, on any database that has savepoints.
 *
 * <p>A run is an ordinary transaction in each wrapped data source, or a savepoint if the test has a transaction open on
 * the connection. Calls carry no header and need no receipts, so they can go to mocks. <b>Nothing is atomic across
 * databases or services</b>, so never use it in production.
 *
 * <p>A request of a test client such as MockMvc joins the run in which it is made. docs/guides/testing.md says how the
 * mode differs from production.
 */
public final class TestMode {
    /** A payload of a committed transaction. */
    public record Payload(String participant, String json) {}

    private final List<Payload> payloads = new CopyOnWriteArrayList<>();
    private final TestModeCoordinator coordinator =
            new TestModeCoordinator((participant, json) -> payloads.add(new Payload(participant, json)));
    private final Concordat client = new Concordat(coordinator);

    /** Returns the client for the code under test. */
    public Concordat client() {
        return client;
    }

    /**
     * Sets whether every transaction that may retry does so once: its first run is rolled back after the function
     * returns. That exposes side effects, which would otherwise be repeated only under load.
     */
    public void forceRetry(boolean on) {
        coordinator.forceRetry(on);
    }

    /** Returns the payloads that have committed, in order. No participant has received them. */
    public List<Payload> payloads() {
        return List.copyOf(payloads);
    }

    /** Forgets the payloads and the committed ids, and forces no more retries. */
    public void reset() {
        coordinator.reset();
        payloads.clear();
    }
}
