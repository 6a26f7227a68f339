package io.github.concordattx;

import io.github.concordattx.internal.caller.TestModeCoordinator;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;

/**
 * Runs transactions in tests without a cluster, agent or signing key, on any database that supports savepoints.
 *
 * <p>A run becomes an ordinary transaction in each wrapped data source, or a savepoint if the test has already opened a
 * transaction on the connection. Calls carry no header and need no receipts, so they can go to mocks. <b>Nothing is
 * atomic across databases or services</b>, so never use test mode in production.
 *
 * <p>A request sent through a test client such as MockMvc joins the enclosing run. See docs/guides/testing.md for the
 * differences from production.
 */
public final class TestMode {
    /** A payload from a committed transaction. */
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
     * Sets whether to force one retry of every retryable transaction, by rolling back its first run after the function
     * returns. This exposes side effects that would otherwise be repeated only under load.
     */
    public void forceRetry(boolean on) {
        coordinator.forceRetry(on);
    }

    /** Returns the committed payloads in order. Test mode records payloads without sending them to participants. */
    public List<Payload> payloads() {
        return List.copyOf(payloads);
    }

    /** Clears the recorded payloads and committed ids, and turns off forced retries. */
    public void reset() {
        coordinator.reset();
        payloads.clear();
    }
}
