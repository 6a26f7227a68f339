package io.github.concordattx.internal.request;

import io.github.concordattx.ConcordatException;
import io.github.concordattx.Transport;
import io.github.concordattx.internal.hold.Exchange;
import io.github.concordattx.internal.hold.RemoteHold;
import io.github.concordattx.internal.support.ErrorNames;
import io.github.concordattx.internal.wire.CallLog;
import io.github.concordattx.internal.wire.Failure;
import io.github.concordattx.internal.wire.Receipt;
import io.github.concordattx.internal.wire.ResponseHeader;
import io.github.concordattx.internal.wire.RunState;
import io.github.concordattx.internal.wire.SignedHeader;
import io.github.concordattx.internal.wire.Target;
import io.github.concordattx.internal.wire.Ticket;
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
 * An outgoing call to a service, including any redirects that it follows.
 *
 * <p>Each response accounts for the service's work in a signed header. The header contains receipts for prepared
 * branches, or <em>tickets</em>, which identify branches that the service holds open for later calls. This class
 * collects both, and if the call succeeds, adds them to the {@link Request} that made it. A successful response without
 * the header fails the run, because the service may have committed its work outside the transaction.
 */
public final class Call {
    private static final int MAX_REDIRECTS = 5;

    private final Request request;
    /**
     * This call's entry in the request's history. It records whether the call was made inside a local transaction that
     * later rolled back. This matters because a local rollback cannot undo the service's writes.
     */
    private final Effects.Effect effect;

    private final Map<String, String> traceHeaders;
    /** Whether the call has ended or was cancelled. The results of a response that arrives later are discarded. */
    private final AtomicBoolean closed = new AtomicBoolean();

    // The results collected so far. They are added to the request only when the whole call has ended.
    private final List<Receipt> receipts = new ArrayList<>();
    private final Map<String, Ticket> tickets = new LinkedHashMap<>();
    /** The holds that this call opened. The request must eventually ask their services to prepare or roll back. */
    private final List<RemoteHold> begun = new ArrayList<>();
    /** Whether any response reported work to commit, either prepared or held. */
    private boolean wrote;

    /**
     * Whether the call has writes that will commit with the run. This field and {@code bodyError} are guarded by the
     * run's monitor, because an asynchronous client may report a body error before the call ends.
     */
    private boolean writesWillCommit;

    private Throwable bodyError;

    private Call(Request request) {
        this.request = request;
        traceHeaders = request.sender.trace.headers();
        request.beginCall();
        effect = request.effects.begin();
    }

    /** Begins a call for this thread's request. Returns null outside a run and in test mode. */
    public static Call begin() {
        Request request = Context.currentRequest();
        return request == null || request.run.role == RunState.Role.TEST ? null : new Call(request);
    }

    public boolean isHolding() {
        return request.sender.tickets.areUsed();
    }

    public boolean isSerializable() {
        return request.run.terms.serializable();
    }

    /**
     * Sends the call and returns the final response. In a run that uses holds, this first waits for the request's other
     * calls, because each call needs the tickets that the previous one returned.
     */
    public <R> R send(URI uri, String method, Map<String, ? extends Collection<String>> headers, Transport<R> transport)
            throws IOException {
        Map<String, List<String>> all = Target.copy(headers);
        boolean isInstrumented = all.containsKey("traceparent");
        if (!isInstrumented) {
            traceHeaders.forEach((name, value) -> all.putIfAbsent(name, List.of(value)));
        }

        return request.sender.tickets.inTurn(request.run, () -> {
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
        throw new IOException(
                ErrorNames.message("redirect", first + " redirected more than " + MAX_REDIRECTS + " times"));
    }

    /** Sends the request to one URL, without following redirects, and collects the results from the response. */
    private <R> Exchange.Answer<R> exchange(Target target, Transport<R> transport) throws IOException {
        request.run.check();
        if (closed.get()) {
            throw new IOException(ErrorNames.message("cancelled", "the call was cancelled"));
        }

        // After a redirect, send the newest tickets. If a service received an older ticket, it would assume that its
        // last response was lost, and would roll back the work that preceded the redirect.
        Map<String, Ticket> known = request.sender.tickets.latest();
        known.putAll(tickets);

        CallLog.Entry logged = request.calls.begin(target.host());
        Exchange.Answer<R> answer;
        try {
            answer = new Exchange<>(request.sender, target, transport, request.run.timeLeft())
                    .send(known.values(), null);
            int status = answer.response().status();
            if (!target.gaveNoResponse(status, answer.header()) && !target.wasCancelled(status, answer.header())) {
                logged.noteResponse(status, answer.header());
            }
        } catch (Exchange.NotAccepted e) {
            request.run.checkTimeout();
            throw request.run.fail(e.failure);
        } catch (IOException e) {
            boolean wasCancelled = closed.get() || Thread.currentThread().isInterrupted();
            if (!wasCancelled) {
                request.run.markUnavailable();
            }
            throw e;
        } finally {
            logged.end();
        }

        // A service lists its own ticket first. If the run had no ticket for that service, this call has opened a hold
        // there, and this request is responsible for ending the hold.
        List<Ticket> returned = answer.header().tickets();
        if (request.sender.tickets.areUsed()
                && !returned.isEmpty()
                && !known.containsKey(returned.get(0).service())) {
            begun.add(new RemoteHold(returned.get(0), target, new OutsideTransport<>(transport)));
        }

        try {
            receive(target, answer, known, logged);
            return answer;
        } catch (ConcordatException e) {
            answer.discard();
            throw e;
        }
    }

    /** Checks a response's header, and collects its receipts and tickets. */
    private void receive(Target target, Exchange.Answer<?> answer, Map<String, Ticket> known, CallLog.Entry logged) {
        ResponseHeader header = answer.header();
        int status = answer.response().status();

        // The service may have read from a database and then ended that branch. If the run later wrote to the same
        // database, it would use a new branch, and could overwrite a concurrent update. The header lists the databases
        // at risk. Record them even if the call failed, so that such a write can be detected.
        request.run.receipts.addProtectedReads(header.reads());
        request.omission.note(answer);

        // Any reported failure prevents the commit. After a conflict, the application still receives the response.
        Failure failure = answer.failure(request.sender);
        if (failure != null) {
            ConcordatException e = request.run.fail(withBestAdvice(failure, logged, answer.source()));
            if (!failure.isConflict()) {
                throw e;
            }
            return;
        }

        if (wrote) {
            request.omission.noteAfterWrite(answer);
        }

        // To commit held work, this request must later send the ticket back and ask the service to prepare. That
        // requires two things: this request must use holds, and the ticket must identify a call in an open hold. A
        // service that is busy waiting for this call cannot have issued one. Otherwise, reject the response.
        boolean ticketsAreUsable = header.tickets().stream()
                .allMatch(ticket -> request.sender.tickets.areUsed()
                        && ticket.namesStep()
                        && known.getOrDefault(ticket.service(), ticket).namesStep());
        if (!ticketsAreUsable || header.equals(ResponseHeader.MALFORMED)) {
            throw missingReceipt(answer, logged);
        }

        // A gateway may answer 301, 307 or 308 without reaching the service, so those redirects need no header.
        boolean didNothing = header.equals(ResponseHeader.MISSING) && Target.isRedirectWithoutWork(status);
        if (status < 400 && !didNothing) {
            receipts.addAll(header.receipts(request.run.terms).orElseThrow(() -> missingReceipt(answer, logged)));
        }

        // In a serializable run, the service must also confirm that its reads will be checked for conflicts.
        request.confirmation.check(target, answer);

        header.tickets().forEach(ticket -> tickets.put(ticket.service(), ticket));
        wrote |= !receipts.isEmpty() || (!header.tickets().isEmpty() && !header.readOnly());

        known.putAll(tickets);
        request.sender.checkTicketCount(known.size());
        request.checkProtectedReads(receipts);
    }

    /**
     * Improves the advice in a SecondCall error, which occurs when a run opens two branches in one database. The
     * service that reported the error sees only one call. This request knows all the calls that it made, so it can
     * often identify the cause.
     */
    private Failure withBestAdvice(Failure failure, CallLog.Entry logged, String source) {
        if (failure.kind() != Failure.Kind.SECOND_CALL) {
            return failure;
        }

        boolean usedPool = !request.branches.all().isEmpty();
        return request.calls
                .adviceAfterSecondCall(logged, failure.participant(), request.run, usedPool)
                .map(advice -> Failure.secondCall(failure.participant(), advice + " (" + source + ")"))
                .orElse(failure);
    }

    private ConcordatException missingReceipt(Exchange.Answer<?> answer, CallLog.Entry logged) {
        logged.noteMissingReceipt();
        String message =
                "the response has no valid Concordat-Receipts header, so the service's work may have committed outside"
                        + " the transaction ("
                        + answer.source() + "). Add Concordat to that service, bypass any cache for requests with the"
                        + " header " + SignedHeader.HEADER
                        + ", or wrap the call in Concordat.outside if its work may commit independently (in Spring,"
                        + " concordat.excluded-clients excludes a whole client)";
        return request.run.fail(Failure.missingReceipt(message));
    }

    /**
     * Adds the call's results to the request, or discards them.
     *
     * <p>The application assumes that a failed call had no effect, so none of its writes may commit. For example, if a
     * POST writes and redirects, and the redirected request fails, the POST's receipts are discarded.
     *
     * <p>If a failed call wrote nothing, however, its hold is kept. For example, if a GET returns 404 and the
     * application then sends a POST, the POST depends on that read, so both must run in the same database transaction.
     */
    private void end(boolean succeeded) {
        boolean isAwaited;
        boolean keepsResults;
        synchronized (request.run) {
            isAwaited = !closed.get() && !request.run.hasEnded();
            keepsResults = isAwaited && (succeeded || !wrote);
            if (keepsResults) {
                request.effects.addCall(effect, wrote);
                request.run.receipts.addAll(receipts);
                request.sender.tickets.update(tickets.values());
                request.sender.tickets.addBegun(begun);
                writesWillCommit = wrote;
                checkBody();
            } else if (isAwaited) {
                // A serializable run must have all its reads checked for conflicts. Discarded branches are not checked,
                // so such a run can no longer succeed.
                request.confirmation.droppedWork();
            }
            close();
        }

        if (keepsResults) {
            return;
        }

        // Roll back the holds that the discarded call opened. If the application may still base a write on the
        // response, find out which databases those holds read, so that a lost update can be detected.
        boolean mayActOnResponse = isAwaited && request.run.failure() == null;
        if (mayActOnResponse) {
            begun.forEach(hold -> hold.dropAndLearnReads(request.sender));
        } else {
            RemoteHold.dropAll(request.sender, begun);
        }
    }

    /**
     * Records that the response body could not be read. The application will assume that the call failed, so this
     * method fails the run if the call's writes would still commit.
     */
    public void bodyFailed(Throwable error) {
        synchronized (request.run) {
            bodyError = Objects.requireNonNull(error, "error");
            checkBody();
        }
    }

    private void checkBody() {
        if (bodyError != null && writesWillCommit && !request.run.hasEnded()) {
            request.run.failUnlessFailed(
                    "failed-call-wrote",
                    "a response body was cut off after a success status, so the call appeared to fail, but its writes"
                            + " would commit. Run the whole transaction again instead of retrying that call",
                    bodyError);
        }
    }

    public ConcordatException refuse(String name, String text) {
        ConcordatException refusal = request.run.refuse(name, text);
        close();
        return refusal;
    }

    public void close() {
        if (!closed.getAndSet(true)) {
            request.endCall();
        }
    }

    /**
     * The transport for the request that ends a hold. It marks that request as outside work, because the adapter in the
     * application's HTTP client would otherwise treat it as a new call.
     */
    private record OutsideTransport<R>(Transport<R> client) implements Transport<R> {
        @Override
        public Transport.Response<R> send(Message message) throws IOException {
            return Context.call(Context.ENCLOSED, () -> client.send(message));
        }

        @Override
        public boolean wantsRedirects() {
            return client.wantsRedirects();
        }

        @Override
        public boolean mayFollowRedirects() {
            return client.mayFollowRedirects();
        }
    }
}
