package io.github.concordattx.internal.hold;

import io.github.concordattx.Transport;
import io.github.concordattx.internal.support.Log;
import io.github.concordattx.internal.support.Timers;
import io.github.concordattx.internal.wire.Failure;
import io.github.concordattx.internal.wire.Receipt;
import io.github.concordattx.internal.wire.ResponseHeader;
import io.github.concordattx.internal.wire.SignedHeader;
import io.github.concordattx.internal.wire.Target;
import io.github.concordattx.internal.wire.Ticket;
import java.lang.System.Logger.Level;
import java.util.Collection;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;

/**
 * A hold that another service opened in response to a call from the current request.
 *
 * <p>The service keeps its branch open, and has returned a {@link Ticket} that identifies the hold. This request must
 * eventually send the ticket back, asking the service either to prepare the work or to <em>drop</em> it, that is, roll
 * it back. The ticket is sent using the original call's URL, credentials and client, so that it passes through the same
 * gateways. See H5 in docs/design/libraries/hold.md.
 *
 * @param ticket the first ticket that the service returned
 * @param target the URL and headers of the call that began the hold
 * @param transport the client that sent that call
 */
public record RemoteHold(Ticket ticket, Target target, Transport<?> transport) {
    /** How long to wait for a best-effort rollback, in milliseconds. */
    private static final long DROP_WAIT = 1000;

    /** Asks the service to prepare the hold and collects its receipts. Errors are recorded as failures of the run. */
    void prepare(Sender sender) {
        try {
            // Send the latest ticket of every service. If service A called service B, then A must in turn prepare B's
            // hold, and needs B's ticket to do so.
            Exchange.Answer<?> answer =
                    send(sender, sender.tickets.latest().values(), SignedHeader.End.PREPARE, sender.run.timeLeft() + 1);
            takeReceipts(sender, answer);
            answer.discard();
        } catch (Exchange.NotAccepted e) {
            sender.run.checkTimeout();
            sender.run.fail(e.failure);
        } catch (Exception e) {
            sender.run.checkTimeout();
            sender.run.fail(Failure.lostHold(target + " did not respond to the prepare request", e));
        }
    }

    /** Adds the receipts from the response to the run, or fails the run if the service did not prepare. */
    private void takeReceipts(Sender sender, Exchange.Answer<?> answer) {
        Failure failure = answer.failure(sender);
        Optional<List<Receipt>> receipts = answer.header().receipts(sender.run.terms);
        int status = answer.response().status();

        if (failure != null) {
            sender.run.fail(failure);
        } else if (receipts.isPresent() && status < 400) {
            // A service confirms that it has prepared by returning "done" in place of its ticket.
            sender.run.receipts.addAll(receipts.get());
            sender.tickets.update(answer.header().tickets());
            sender.requireDone(ticket.service());
            if (sender.run.terms.serializable() && !answer.header().serializable()) {
                sender.run.refuse(
                        "not-serializable",
                        "the service " + ticket.service()
                                + " prepared its work without confirming that it is serializable; upgrade its library");
            }
        } else if (status >= 500) {
            // The service or a gateway is unavailable. A lost hold is a conflict, so the run can be retried.
            sender.run.fail(Failure.lostHold(answer.source() + " to the prepare request", null));
        } else {
            sender.run.refuse(
                    "hold-not-prepared",
                    "the prepare request did not reach the library (" + answer.source()
                            + "). A gateway, a router, or a CORS or authentication handler around the middleware responded"
                            + " instead. Configure it to forward OPTIONS requests with the Concordat-Transaction header. Over"
                            + " gRPC, the server needs ConcordatGrpc.holdsService(), or in Go concordatgrpc.Register");
        }
    }

    /**
     * Rolls back holds on a best-effort basis. If a service is unreachable, its hold lasts until it times out or an
     * agent kills its database sessions.
     */
    @SuppressWarnings("FutureReturnValueIgnored")
    public static void dropAll(Sender sender, List<RemoteHold> holds) {
        if (holds.isEmpty()) {
            return;
        }

        CompletableFuture<?>[] drops = holds.stream()
                .map(hold ->
                        CompletableFuture.runAsync(() -> hold.drop(sender, DROP_WAIT), task -> Timers.after(0, task)))
                .toArray(CompletableFuture<?>[]::new);
        CompletableFuture.allOf(drops)
                .completeOnTimeout(null, DROP_WAIT, TimeUnit.MILLISECONDS)
                .join();
    }

    /**
     * Rolls back the hold without ending the run, and records which databases the hold read.
     *
     * <p>The application may still act on what the hold read. For example, if the hold read a balance and the
     * application writes the new balance in another database transaction, that write could overwrite a concurrent
     * update. The service therefore reports which databases are at risk, and a later write to one of them fails the
     * run. If the service does not answer, those databases are unknown, so the run fails immediately.
     */
    public void dropAndLearnReads(Sender sender) {
        long timeout = sender.run.failure() == null ? sender.run.timeLeft() + 1 : DROP_WAIT;
        if (!drop(sender, timeout)) {
            sender.run.fail(Failure.lostHold(target + " did not confirm its rollback, so its reads are unknown", null));
        }
    }

    /** Asks the service to roll back, and returns whether it confirmed the rollback. */
    private boolean drop(Sender sender, long timeout) {
        try {
            Exchange.Answer<?> answer = send(sender, List.of(ticket), SignedHeader.End.DROP, timeout);

            // Record the reads unless the run has already failed. A failed run can no longer write, and an error about
            // a possible lost update could mask the real failure.
            if (sender.run.failure() == null) {
                sender.run.receipts.addProtectedReads(answer.header().reads());
            }
            answer.discard();
            return answer.header().value().equals(ResponseHeader.NONE);
        } catch (Exception e) {
            Log.LOG.log(Level.DEBUG, "cannot drop the hold at " + target, e);
            return false;
        }
    }

    /** Sends the OPTIONS request that ends the hold, and resends it until it reaches the replica that has the hold. */
    private Exchange.Answer<?> send(Sender sender, Collection<Ticket> tickets, SignedHeader.End end, long timeout)
            throws Exception {
        Target options = target.toEndOfHold();
        sender.trace.headers().forEach((name, value) -> options.headers().put(name, List.of(value)));

        // Enforce the timeout here, because not every HTTP client supports per-request timeouts.
        Exchange<?> exchange = new Exchange<>(sender, options, transport, timeout);
        return Timers.within(timeout, () -> exchange.send(tickets, end));
    }
}
