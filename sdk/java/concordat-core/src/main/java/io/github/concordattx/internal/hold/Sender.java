package io.github.concordattx.internal.hold;

import io.github.concordattx.internal.wire.Keys;
import io.github.concordattx.internal.wire.RunState;
import io.github.concordattx.internal.wire.SignedHeader;
import io.github.concordattx.internal.wire.Signing;
import io.github.concordattx.internal.wire.Ticket;
import io.github.concordattx.internal.wire.Trace;
import java.util.List;

/**
 * Signs a request's outgoing calls, and manages the holds that those calls begin in other services.
 *
 * <p>A service that holds its branch open between calls returns a {@link Ticket} instead of a receipt. When this
 * request ends, each such service must be asked either to prepare, which yields the receipts, or to roll back.
 */
public final class Sender {
    final RunState run;
    public final Tickets tickets;
    public final Trace trace;

    private final Keys keys;

    public Sender(RunState run, Keys keys, Tickets tickets, Trace trace) {
        this.run = run;
        this.keys = keys;
        this.tickets = tickets;
        this.trace = trace;
    }

    /** Fails the run if no signing key is configured. */
    public void checkKey() {
        if (keys.isEmpty()) {
            throw run.refuse(
                    "no-signing-key",
                    "a call in a transaction needs a signing key; set " + Keys.VARIABLE
                            + " to the same value as in the services");
        }
    }

    /**
     * Creates the signed transaction header for an outgoing call. The header's timeout is the run's remaining time.
     *
     * @param sent the tickets to include, or null if the request does not ask for a hold
     * @param end whether the service should prepare or roll back its hold, or null for an application call
     */
    public SignedHeader sign(String method, List<Ticket> sent, SignedHeader.End end) {
        return Signing.sign(method, run.terms.limit(run.timeLeft()), sent, end, keys.first());
    }

    /** Prepares the holds that this request began and collects their receipts. Errors fail the run. */
    public void prepareHolds() {
        for (RemoteHold begun : tickets.begun()) {
            if (run.failure() == null) {
                begun.prepare(this);
            }
        }

        // Each hold is prepared by the request that began it: if the caller calls A and A calls B, the caller asks A to
        // prepare, and A asks B. A service may therefore finish while other holds are still open. Only the caller,
        // which finishes last, can require that every hold be prepared.
        if (run.role == RunState.Role.CALLER) {
            tickets.latest().keySet().forEach(this::requireDone);
        }
    }

    /** Fails the run unless the service has confirmed that it prepared its hold. */
    void requireDone(String service) {
        if (!tickets.isDone(service)) {
            run.failUnlessFailed(
                    "hold-not-prepared",
                    "the service " + service
                            + " did not prepare the work that it holds, so the commit would lose it. Check that all"
                            + " services have different names",
                    null);
        }
    }

    /** Rolls back the holds that the request has begun in other services. */
    public void dropHolds() {
        RemoteHold.dropAll(this, tickets.takeOpenHolds());
    }

    /**
     * Rolls back the holds that the request has begun, and waits for each service to report the databases that it read
     * from. If a service sends no report, the run fails. Use this instead of {@link #dropHolds} if the run may still
     * commit.
     *
     * <p>The reports prevent lost updates. Suppose that a service reads a balance, and its hold is then rolled back. If
     * the application later writes a new balance, the write runs in a new database transaction and could overwrite a
     * concurrent update. The library therefore rejects later writes to the reported databases.
     */
    public void dropHoldsAndLearnReads() {
        tickets.takeOpenHolds().forEach(begun -> begun.dropAndLearnReads(this));
    }

    /** Fails the run if too many services have holds, since each adds a ticket to the header of every call. */
    public void checkTicketCount(int count) {
        if (count > Ticket.MAX_IN_RUN) {
            throw run.refuse(
                    "transaction-too-large",
                    "more than " + Ticket.MAX_IN_RUN + " services would hold work for this transaction; split it");
        }
    }
}
