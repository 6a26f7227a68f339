package io.github.concordattx;

import java.lang.System.Logger.Level;
import java.util.Collection;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;

/**
 * A hold in another service, as seen by the request whose call began it. That request must end it (H5), and does so
 * with the URL, credentials and client of the call, so that the end passes the same gateways.
 */
record RemoteHold(Ticket ticket, Target target, Transport<?> transport) {
    private static final long DROP_WAIT = 1000;

    /** Exchanges the hold for receipts. If that fails, the request has a failure. */
    void prepare(Request request) {
        try {
            Exchange.Answer<?> answer =
                    send(request, request.tickets.latest().values(), SignedHeader.End.PREPARE, request.timeLeft() + 1);
            takeReceipts(request, answer);
            answer.discard();
        } catch (Exchange.NotAccepted e) {
            request.checkTimeout();
            request.fail(e.failure);
        } catch (Exception e) {
            request.checkTimeout();
            request.fail(Failure.lostHold(target + " did not answer the request to prepare", e));
        }
    }

    private void takeReceipts(Request request, Exchange.Answer<?> answer) {
        Failure failure = answer.failure(request);
        Optional<List<Receipt>> receipts = answer.header().receipts(request.terms);
        int status = answer.response().status();

        if (failure != null) {
            request.fail(failure);
        } else if (receipts.isPresent() && status < 400) {
            request.effects.addReceipts(receipts.get());
            request.tickets.update(answer.header().tickets());
            request.requireDone(ticket.service());
        } else if (status >= 500) {
            request.fail(Failure.lostHold(answer.source() + " to the request to prepare", null));
        } else {
            request.refuse(
                    answer.source() + " to the OPTIONS request that prepares a held transaction, without valid"
                            + " receipts. API gateways, routers and security filters must pass OPTIONS on to Concordat's middleware");
        }
    }

    /** Rolls holds back, and ignores errors: the agents and the timeout end a hold that it misses. */
    @SuppressWarnings("FutureReturnValueIgnored")
    static void dropAll(Request request, List<RemoteHold> holds) {
        if (holds.isEmpty()) {
            return;
        }

        CompletableFuture<?>[] drops = holds.stream()
                .map(hold ->
                        CompletableFuture.runAsync(() -> hold.drop(request, DROP_WAIT), task -> Timers.after(0, task)))
                .toArray(CompletableFuture<?>[]::new);
        CompletableFuture.allOf(drops)
                .completeOnTimeout(null, DROP_WAIT, TimeUnit.MILLISECONDS)
                .join();
    }

    /** Without the answer, a later write could commit although it depends on a read that has lost its protection. */
    void dropAndLearnReads(Request request) {
        long timeout = request.failure == null ? request.timeLeft() + 1 : DROP_WAIT;
        if (!drop(request, timeout)) {
            request.fail(Failure.lostHold(target + " did not confirm its rollback, so its reads are unknown", null));
        }
    }

    /** Returns whether the holder has confirmed it. */
    private boolean drop(Request request, long timeout) {
        try {
            Exchange.Answer<?> answer = send(request, List.of(ticket), SignedHeader.End.DROP, timeout);

            // After a failure no write can follow, and these reads would only be mistaken for its cause.
            if (request.failure == null) {
                request.effects.addProtectedReads(answer.header().reads());
            }
            answer.discard();
            return answer.header().value().equals(ReceiptsHeader.NONE);
        } catch (Exception e) {
            Request.LOG.log(Level.DEBUG, "cannot drop the hold at " + target, e);
            return false;
        }
    }

    private Exchange.Answer<?> send(Request request, Collection<Ticket> tickets, SignedHeader.End end, long timeout)
            throws Exception {
        Target options = target.toEndOfHold();
        request.trace.headers().forEach((name, value) -> options.headers().put(name, List.of(value)));

        // Not every client can limit the time of a single request.
        Exchange<?> exchange = new Exchange<>(request, options, transport, timeout);
        return Timers.within(timeout, () -> Concordat.callLocal(() -> exchange.send(tickets, end)));
    }
}
