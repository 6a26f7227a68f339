package io.github.concordattx;

import java.io.IOException;
import java.net.URI;
import java.util.ArrayList;
import java.util.Collection;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.atomic.AtomicBoolean;

/**
 * One call to a service. The adapter of an HTTP client begins it on the application's thread, and gives it a {@link
 * Transport}. The library signs the request, follows redirects, finds held transactions and collects the receipts.
 * If the client streams the body of a response, the adapter must also report errors to {@link #bodyFailed}.
 *
 * <pre>{@code
 * try (OutgoingCall call = OutgoingCall.begin()) {
 *     return call == null ? sendAsUsual(request) : call.send(uri, method, headers, transport);
 * }
 * }</pre>
 */
public final class OutgoingCall implements AutoCloseable {
    /** The name of the request header. */
    public static final String TRANSACTION = "Concordat-Transaction";
    /** The name of the response header. */
    public static final String RECEIPTS = "Concordat-Receipts";

    private static final int MAX_REDIRECTS = 5;

    private final Request request;
    private final Effects.Effect effect;
    private final Map<String, String> traceHeaders;
    private final AtomicBoolean closed = new AtomicBoolean();

    // What the responses have returned so far. It counts only when the whole call has ended.
    private final List<Receipt> receipts = new ArrayList<>();
    private final Map<String, Ticket> tickets = new LinkedHashMap<>();
    private final List<RemoteHold> begun = new ArrayList<>();
    private boolean wrote;

    // Guarded by the request. An asynchronous client may report the error before the call has ended.
    private boolean writesCount;
    private Throwable bodyError;

    private OutgoingCall(Request request) {
        this.request = request;
        traceHeaders = request.trace.headers();
        request.beginCall();
        effect = request.effects.begin();
    }

    /**
     * Tells the library that the application has wrapped an HTTP client. An adapter calls it when it wraps one, because
     * a service that has wrapped neither a data source nor a client fails the requests that should write.
     */
    public static void registerClient() {
        Service.HAS_WRAPPED.set(true);
    }

    /**
     * Begins a call, or returns null if it takes no part: outside a run, and in {@link TestMode}. Then remove a
     * header that the application has copied from its own request, because no caller would commit that call's work.
     *
     * @throws ConcordatException if the run cannot commit any more, or the request has ended
     */
    public static OutgoingCall begin() {
        Request request = Context.currentRequest();
        return request == null || request.role == Request.Role.TEST ? null : new OutgoingCall(request);
    }

    /**
     * Returns a value of the request header, for an adapter that cannot be sure that the request will pass {@link
     * #send}. If it does not, the header keeps the service from committing alone, and the open call fails the run.
     */
    public String fallbackHeader(String method) {
        return request.sign(method, null, null).value();
    }

    /** Returns whether the call asks its service to hold. It may then need several requests to find one replica. */
    public boolean isHolding() {
        return request.tickets.areUsed();
    }

    /**
     * Sends the call, and returns the response for the application. Call it once, on any thread that may block.
     *
     * @param method the HTTP method, in upper case
     * @param headers the application's headers
     * @throws ConcordatException if the response forbids the commit
     * @throws IOException if there was no response. The call leaves nothing, and the run may continue
     */
    public <R> R send(URI uri, String method, Map<String, ? extends Collection<String>> headers, Transport<R> transport)
            throws IOException {
        Map<String, List<String>> all = Target.copy(headers);
        boolean isInstrumented = all.containsKey("traceparent");
        if (!isInstrumented) {
            traceHeaders.forEach((name, value) -> all.putIfAbsent(name, List.of(value)));
        }

        return request.tickets.inTurn(request, () -> {
            boolean succeeded = false;
            try {
                Transport.Response<R> response = followRedirects(new Target(uri, method, all, true), transport);
                succeeded = response.status() < 400;
                return response.value();
            } finally {
                end(succeeded);
            }
        });
    }

    private <R> Transport.Response<R> followRedirects(Target first, Transport<R> transport) throws IOException {
        Target target = first;
        for (int redirects = 0; redirects <= MAX_REDIRECTS; redirects++) {
            Exchange.Answer<R> answer = exchange(target, transport);
            Transport.Response<R> response = answer.response();
            if (!transport.wantsRedirects() || !Target.isRedirect(response.status(), response.headers())) {
                return response;
            }

            answer.discard();
            target = target.redirect(response);
        }
        throw new IOException(first + " has redirected more than " + MAX_REDIRECTS + " times");
    }

    private <R> Exchange.Answer<R> exchange(Target target, Transport<R> transport) throws IOException {
        request.check();
        if (closed.get()) {
            throw new IOException("the call has been cancelled");
        }

        // After a redirect, an older ticket would undo the work of the request that was redirected.
        Map<String, Ticket> known = request.tickets.latest();
        known.putAll(tickets);

        Exchange.Answer<R> answer;
        try {
            answer = new Exchange<>(request, target, transport, request.timeLeft()).send(known.values(), null);
        } catch (Exchange.NotAccepted e) {
            request.checkTimeout();
            throw request.fail(e.failure);
        } catch (IOException e) {
            boolean wasCancelled = closed.get() || Thread.currentThread().isInterrupted();
            if (!wasCancelled) {
                request.unavailable = true;
            }
            throw e;
        }

        // A service lists its own ticket first. If that is new, this call has begun the hold, and must end it.
        List<Ticket> returned = answer.header().tickets();
        if (request.tickets.areUsed()
                && !returned.isEmpty()
                && !known.containsKey(returned.get(0).service())) {
            begun.add(new RemoteHold(returned.get(0), target, transport));
        }

        try {
            receive(answer, known);
            return answer;
        } catch (ConcordatException e) {
            answer.discard();
            throw e;
        }
    }

    private void receive(Exchange.Answer<?> answer, Map<String, Ticket> known) {
        ReceiptsHeader header = answer.header();
        int status = answer.response().status();
        request.effects.addProtectedReads(header.reads());

        Failure failure = answer.failure(request);
        if (failure != null) {
            ConcordatException e = request.fail(failure);
            if (!failure.isConflict()) {
                throw e;
            }
            return;
        }

        // Tickets that this request would never exchange for receipts stand for work that would be lost.
        boolean ticketsAreUsable =
                header.tickets().stream().allMatch(ticket -> request.tickets.areUsed() && ticket.namesStep());
        if (!ticketsAreUsable || header.equals(ReceiptsHeader.MALFORMED)) {
            throw missingReceipt(answer);
        }

        boolean didNothing = header.equals(ReceiptsHeader.MISSING) && Target.isRedirectWithoutWork(status);
        if (status < 400 && !didNothing) {
            receipts.addAll(header.receipts(request.terms).orElseThrow(() -> missingReceipt(answer)));
        }
        header.tickets().forEach(ticket -> tickets.put(ticket.service(), ticket));
        wrote |= !receipts.isEmpty() || (!header.tickets().isEmpty() && !header.readOnly());

        known.putAll(tickets);
        request.checkTicketCount(known.size());
        request.checkProtectedReads(receipts);
    }

    private ConcordatException missingReceipt(Exchange.Answer<?> answer) {
        String message =
                answer.source() + " without valid receipts, so its work may have committed alone. Add Concordat"
                        + " to that service, let a cache in front of it pass requests with the header " + TRANSACTION
                        + ", or wrap the call in Concordat.local if it should take no part"
                        + " (in Spring, concordat.excluded-clients excludes a whole client)";
        return request.fail(new Failure(Failure.Kind.MISSING_RECEIPT, "", message, null));
    }

    /**
     * The application takes a failed call as not done, so none of its writes may commit, even one before a redirect. Its
     * reads stay held: in "GET gives 404, so POST", the POST depends on them.
     */
    private void end(boolean succeeded) {
        boolean isAwaited;
        boolean counts;
        synchronized (request) {
            isAwaited = !closed.get() && !request.ended;
            counts = isAwaited && (succeeded || !wrote);
            if (counts) {
                request.effects.addCall(effect, receipts, wrote);
                request.tickets.update(tickets.values());
                request.tickets.addBegun(begun);
                writesCount = wrote;
                checkBody();
            }
            close();
        }

        if (counts) {
            return;
        }

        boolean mayActOnResponse = isAwaited && request.failure == null;
        if (mayActOnResponse) {
            begun.forEach(hold -> hold.dropAndLearnReads(request));
        } else {
            RemoteHold.dropAll(request, begun);
        }
    }

    /**
     * Reports a transport error in the body of the response that {@link #send} returns. If the call has written, the run
     * becomes rollback-only: the application takes the call as not done and may retry it, but its writes would commit.
     * Any thread may call this, also after {@link #close}. Closing a body early is no error.
     */
    public void bodyFailed(Throwable error) {
        synchronized (request) {
            bodyError = Objects.requireNonNull(error, "error");
            checkBody();
        }
    }

    private void checkBody() {
        if (bodyError != null && writesCount && !request.ended) {
            request.failUnlessFailed(
                    "the body of a response broke off after its successful status, so the call seems to have failed,"
                            + " but its writes would commit. Run the whole transaction again, instead of that call",
                    bodyError);
        }
    }

    /** Ends the call. If {@link #send} has not returned yet, the call leaves nothing. It never blocks. */
    @Override
    public void close() {
        if (!closed.getAndSet(true)) {
            request.endCall();
        }
    }
}
