package io.github.concordattx.internal.hold;

import io.github.concordattx.internal.wire.Keys;
import io.github.concordattx.internal.wire.RunState;
import io.github.concordattx.internal.wire.SignedHeader;
import io.github.concordattx.internal.wire.Signing;
import io.github.concordattx.internal.wire.Ticket;
import io.github.concordattx.internal.wire.Trace;
import java.util.List;

/**
 * The outgoing side of a request, which signs its calls and manages the holds that they begin.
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

    public void checkKey() {
        if (keys.isEmpty()) {
            throw run.refuse(
                    "a call in a transaction needs a signing key; set " + Keys.VARIABLE + " as in the services");
        }
    }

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

        // Each service ends the holds that it began, so only the caller can verify that every hold was prepared.
        if (run.role == RunState.Role.CALLER) {
            tickets.latest().keySet().forEach(this::requireDone);
        }
    }

    void requireDone(String service) {
        if (!tickets.isDone(service)) {
            run.failUnlessFailed(
                    "the service " + service
                            + " has not prepared the work that it holds, so the commit would lose it. Check"
                            + " that all services have different names",
                    null);
        }
    }

    /** Rolls back the holds that the request has begun in other services. */
    public void dropHolds() {
        RemoteHold.dropAll(this, tickets.takeOpenHolds());
    }

    /**
     * Like {@link #dropHolds}, for a run that continues. Each service must report which databases it had read, so that
     * a later write cannot cause a lost update. Otherwise the run fails.
     */
    public void dropHoldsAndLearnReads() {
        tickets.takeOpenHolds().forEach(begun -> begun.dropAndLearnReads(this));
    }

    public void checkTicketCount(int count) {
        if (count > Ticket.MAX_IN_RUN) {
            throw run.refuse(
                    "more than " + Ticket.MAX_IN_RUN + " services would hold work for this transaction; split it");
        }
    }
}
