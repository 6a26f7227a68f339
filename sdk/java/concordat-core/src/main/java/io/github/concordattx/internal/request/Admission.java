package io.github.concordattx.internal.request;

import io.github.concordattx.ConcordatException;
import io.github.concordattx.Isolation;
import io.github.concordattx.Route;
import io.github.concordattx.Tracing;
import io.github.concordattx.Transport;
import io.github.concordattx.internal.hold.Hold;
import io.github.concordattx.internal.hold.Holder;
import io.github.concordattx.internal.hold.Tickets;
import io.github.concordattx.internal.support.ErrorNames;
import io.github.concordattx.internal.support.Timers;
import io.github.concordattx.internal.wire.Failure;
import io.github.concordattx.internal.wire.Holding;
import io.github.concordattx.internal.wire.InvalidHeader;
import io.github.concordattx.internal.wire.Keys;
import io.github.concordattx.internal.wire.ResponseHeader;
import io.github.concordattx.internal.wire.RunState;
import io.github.concordattx.internal.wire.ServiceReply;
import io.github.concordattx.internal.wire.SignedHeader;
import io.github.concordattx.internal.wire.Signing;
import io.github.concordattx.internal.wire.Terms;
import io.github.concordattx.internal.wire.Ticket;
import io.github.concordattx.internal.wire.Trace;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.regex.Pattern;

/**
 * Decides whether an incoming request joins its caller's transaction, runs without one, or is refused.
 *
 * <p>A request joins if its transaction header has a valid signature and its route accepts transactions. If the run
 * uses holds, the header may also carry a <em>ticket</em>, which identifies this service's hold and the replica that
 * owns it. That replica resumes the hold. Any other replica rejects the request, and the sender keeps resending until
 * the request reaches the owner. This class also answers the final request with which a caller prepares or rolls back a
 * hold.
 */
public final class Admission {
    private static final System.Logger LOG = System.getLogger("io.github.concordattx.Service");

    /** Whether this process has wrapped any data source or HTTP client. */
    public static final AtomicBoolean HAS_WRAPPED = new AtomicBoolean();

    /**
     * Matches "." and ".." path segments, including escaped forms and "..;x". Some routers resolve these segments and
     * others do not, so the library cannot tell which route such a path will reach.
     */
    private static final Pattern DOT_SEGMENT = Pattern.compile("(?i)(/|%2f)(\\.|%2e){1,2}($|/|%2f|;|%3b)");

    private static final Set<String> WRITING_METHODS = Set.of("POST", "PUT", "PATCH", "DELETE");

    /** The signing keys that this service shares with its callers. */
    private final Keys keys;

    private final Tracing tracing;
    /** Tracks this replica's holds, and limits the threads that transactional requests may occupy. */
    private final Holder holder;

    private final boolean testMode;
    /** The warnings already logged, keyed by HTTP method, route pattern and message. */
    private final Set<String> warned = ConcurrentHashMap.newKeySet();

    private final RejectionLog rejections = new RejectionLog(Timers::now, line -> LOG.log(Level.WARNING, line));
    private final RejectionLog refusals = new RejectionLog(Timers::now, line -> LOG.log(Level.WARNING, line));

    public Admission(Keys keys, Tracing tracing, Holder holder, boolean testMode) {
        this.keys = keys;
        this.tracing = tracing;
        this.holder = holder;
        this.testMode = testMode;
    }

    /** Signals that the library has produced the response itself, so the handler must not run. */
    @SuppressWarnings("serial")
    public static final class Answered extends Exception {
        public final transient ServiceReply response;

        private Answered(ServiceReply response) {
            super(response.text(), null, false, false);
            this.response = response;
        }
    }

    /**
     * Joins the request to its caller's transaction.
     *
     * @param route the route's options, or null if the route does not take part in transactions
     * @return the joined request, or null if the handler should run without a transaction
     * @throws Answered if the request is rejected, or if its only purpose is to end a hold
     */
    public Joined join(Route route, String method, String path, Transport.Headers headers) throws Answered {
        boolean hasHeader = !headers.values(SignedHeader.HEADER).isEmpty();
        if (hasHeader && DOT_SEGMENT.matcher(path).find()) {
            throw refuse(
                    headers,
                    "route-not-enabled",
                    "routers disagree about the path " + path
                            + ", so its route is unknown. Send it without the segments \".\" and \"..\"");
        }

        if (!hasHeader || ignores(route)) {
            checkNotNested();

            // In test mode, a client such as MockMvc invokes the handler on the test's own thread and sends no header.
            Request testRun = openRequest(RunState.Role.TEST);
            if (testRun != null && !ignores(route)) {
                return joinTest(testRun, route, method, path, headers);
            }

            if (route != null && route.incoming() == Route.Incoming.REQUIRE && !testMode) {
                rejections.add(method, path);
                String problem = "this route requires a transaction: call it from a transaction function, with a"
                        + " client that sends the header " + SignedHeader.HEADER;
                throw new Answered(new ServiceReply(null, 400, ErrorNames.message("transaction-required", problem)));
            }
            return null;
        }

        // A request that ends a hold needs no route, so handle it before checking the route. For such a request,
        // endHold throws Answered instead of returning.
        endHold(route, method, headers);
        if (route == null) {
            throw takesNoPart(method, path, headers);
        }

        Arrival arrival = new Arrival(verify(method, headers), route, method, path, headers);
        if (arrival.header.terms().serializable()) {
            checkSerializable(route, method, path, headers);
        }

        // If the header has a ticket for this service, an earlier call opened a hold, and this call resumes it.
        Holding holding = holding(arrival.header);
        if (holding == Holding.ON) {
            return ownTicket(arrival.header) == null ? beginHold(arrival) : resumeHold(arrival);
        }
        if (!holder.tryEnterWithoutHold()) {
            throw busy(arrival.header);
        }
        return accept(arrival, arrival.terms(), new Tickets(holding));
    }

    /**
     * Serves a caller's request to prepare or roll back its hold, and throws {@link Answered} with the response. For
     * any other request, this method returns without doing anything.
     */
    public void endHold(Route route, String method, Transport.Headers headers) throws Answered {
        boolean endsHold = headers.values(SignedHeader.HEADER).stream().anyMatch(value -> value.contains(";end="));
        if (!endsHold || ignores(route)) {
            return;
        }

        SignedHeader header = verify(method, headers);
        if (!method.equals("OPTIONS")) {
            throw refuse(headers, "invalid-header", "only an OPTIONS request can end a hold");
        }

        if (header.end() == SignedHeader.End.PREPARE) {
            throw new Answered(resumeHold(new Arrival(header, Route.ACCEPT, method, "", headers))
                    .prepareHold());
        }

        // The sender wants the hold rolled back, but its run may continue. Suppose that the hold read a balance, and
        // the run later writes a new balance. The read and the write would be in different database transactions, so
        // the write could overwrite a concurrent update. The response therefore lists the databases at risk, and the
        // run must not write to them.
        //
        // If the hold has already ended, that list is no longer available, so the run must fail.
        Hold hold = findHold(header).orElseThrow(() -> fail(header, Hold.lost()));
        ResponseHeader dropped = hold.dropAndReportReads();
        throw answer(header, dropped.toString(), dropped.isFailure() ? 409 : 200, "rolled back");
    }

    /**
     * Refuses a serializable run unless the route declares SERIALIZABLE isolation.
     *
     * <p>Raising the level automatically could break a handler that is correct at READ COMMITTED. At SERIALIZABLE, the
     * handler would read from a snapshot. Suppose that an ordinary request, outside any distributed transaction,
     * updates a row after that snapshot is taken. The handler would not see the update. Nor would it get an error:
     * PostgreSQL detects this conflict only if the writer is also serializable, and the ordinary request still uses
     * READ COMMITTED.
     */
    private void checkSerializable(Route route, String method, String path, Transport.Headers headers) throws Answered {
        if (route.independent()) {
            Failure failure = Failure.independentInSerializable();
            throw refuse(headers, failure.name(), failure.text());
        }
        if (route.isolation() != Isolation.SERIALIZABLE) {
            throw refuse(
                    headers,
                    "not-serializable",
                    "the transaction is serializable, but " + method + " " + path + " does not declare that level."
                            + " In PostgreSQL, first move every writer of the route's tables to SERIALIZABLE, with retries,"
                            + " including ordinary requests and jobs; otherwise the route can miss their writes. Only then give"
                            + " the route that level (in Spring, isolation=serializable in concordat.routes)."
                            + " See docs/guides/isolation.md");
        }
    }

    /**
     * Rejects the request if a server adapter, such as ConcordatFilter, is installed twice. The outer adapter hides the
     * transaction header, so the inner one would run the handler as outside work, and the handler's writes would commit
     * on their own.
     */
    private static void checkNotNested() throws Answered {
        Request outer = openRequest(RunState.Role.SERVICE);
        if (outer != null) {
            String problem = "ConcordatFilter or another adapter is installed twice. Remove the inner one";
            outer.run.failUnlessFailed("middleware-twice", problem, null);
            throw new Answered(new ServiceReply(null, 500, ErrorNames.message("middleware-twice", problem)));
        }
    }

    /** Returns this thread's request if it has the given role and is still open, and otherwise null. */
    private static Request openRequest(RunState.Role role) {
        Context context = Context.current();
        Request request = context == null ? null : context.request();
        return request != null && request.run.role == role && !request.run.hasEnded() ? request : null;
    }

    /** Lets a test client's request share the test's run, after applying the same route checks as in production. */
    private Joined joinTest(Request testRun, Route route, String method, String path, Transport.Headers headers)
            throws Answered {
        if (route == null) {
            throw takesNoPart(method, path, headers);
        }
        if (testRun.run.terms.serializable()) {
            checkSerializable(route, method, path, headers);
        }

        testRun.branches.scope.requireIsolation(route.isolation());
        return new RequestFromTest(testRun);
    }

    private Answered takesNoPart(String method, String path, Transport.Headers headers) {
        return refuse(
                headers,
                "route-not-enabled",
                method + " " + path
                        + " does not accept transactions. List it in concordat.routes with incoming=require (without Spring, in"
                        + " the routes of ConcordatFilter, ConcordatDubbo or ConcordatGrpc), or call it as outside work if it"
                        + " may commit independently");
    }

    private static boolean ignores(Route route) {
        return route != null && route.incoming() == Route.Incoming.IGNORE;
    }

    /** A request whose header has been verified. */
    private record Arrival(SignedHeader header, Route route, String method, String path, Transport.Headers headers) {
        /** Returns whether the handler is expected to use a database or call another service. */
        boolean expectsWork() {
            return route.incoming() == Route.Incoming.REQUIRE || WRITING_METHODS.contains(method);
        }

        /** Returns the run's identity and limits, with the timeout capped at the route's maximum. */
        Terms terms() {
            return header.terms().limit(route.maxTimeout().toMillis() + Terms.DEBUG_ALLOWANCE);
        }
    }

    private SignedHeader verify(String method, Transport.Headers headers) throws Answered {
        try {
            return Signing.verify(
                    method, String.join(",", headers.values(SignedHeader.HEADER)), keys, System.currentTimeMillis());
        } catch (InvalidHeader e) {
            throw refuse(headers, e.name, e.text);
        }
    }

    /** Determines whether the request uses a hold and, if not, why. */
    private Holding holding(SignedHeader header) {
        if (header.tickets() == null) {
            return Holding.NOT_ASKED;
        }
        if (holder.areTurnedOff()) {
            return Holding.TURNED_OFF;
        }

        // A "busy" ticket means that the calls have formed a cycle: this service, A, called B, and B is now calling A.
        // Waiting for A's hold would deadlock, because A's first request is still using it.
        return header.tickets().contains(new Ticket(holder.name, Ticket.BUSY)) ? Holding.CALL_BACK : Holding.ON;
    }

    /** Returns this service's ticket from the header, or null if the run has no hold in this service. */
    private Ticket ownTicket(SignedHeader header) {
        return header.tickets().stream()
                .filter(ticket -> ticket.service().equals(holder.name))
                .findAny()
                .orElse(null);
    }

    private Incoming beginHold(Arrival arrival) throws Answered {
        Optional<String> obstacle = holder.obstacle();
        if (obstacle.isPresent()) {
            throw fail(arrival.header, Holder.cannotHold(obstacle.get()));
        }

        Hold hold = holder.tryOpen(arrival.terms());
        if (hold == null) {
            throw busy(arrival.header);
        }

        Incoming incoming = acceptInto(hold, arrival);
        hold.begin(incoming.request.heldCall);
        return incoming;
    }

    private Incoming resumeHold(Arrival arrival) throws Answered {
        // Never replace a lost hold with a new one, or the run could commit without the earlier calls' work.
        Hold hold = findHold(arrival.header).orElseThrow(() -> fail(arrival.header, Hold.lost()));

        Incoming incoming = acceptInto(hold, arrival);
        try {
            hold.resume(incoming.request.heldCall, ownTicket(arrival.header));
            return incoming;
        } catch (ConcordatException e) {
            // Hold.resume has recorded the failure in the run. Finish the request to build the response that reports
            // it. Status 0 means that no handler has responded.
            throw new Answered(incoming.finish(0));
        }
    }

    /**
     * Returns the hold named by the request's ticket, or an empty result if the hold has ended. If another replica
     * issued the ticket, this method throws {@link Answered} with the response "elsewhere", which makes the sender
     * resend the request.
     */
    private Optional<Hold> findHold(SignedHeader header) throws Answered {
        Ticket ticket = ownTicket(header);
        if (ticket != null && ticket.namesStep() && !ticket.isFrom(holder.id)) {
            throw answer(
                    header,
                    ResponseHeader.ELSEWHERE + holder.id,
                    421,
                    ErrorNames.message("holder-unreachable", "another replica holds the work of this transaction"));
        }
        return holder.find(header.terms(), ticket);
    }

    private Incoming acceptInto(Hold hold, Arrival arrival) {
        return accept(
                arrival, arrival.terms().limit(hold.timeLeft()), new Tickets(arrival.header.tickets(), holder.name));
    }

    /** Creates the state and the tracing span for a request that has passed all checks. */
    private Incoming accept(Arrival arrival, Terms terms, Tickets tickets) {
        Trace trace = Trace.start(tracing, "concordat.request", arrival.headers);
        trace.span().attribute("concordat.id", terms.id());

        Request request = new Request(RunState.Role.SERVICE, terms, keys, arrival.route.isolation(), tickets, trace);
        request.branches.scope.setReadWaits(arrival.route.readWaits());
        request.branches.scope.setServesGet(OrdinaryRequest.isGetOrHead(arrival.method));
        if (arrival.route.independent()) {
            request.declareIndependent();
        }

        Incoming incoming = new Incoming(
                request,
                arrival.header,
                arrival.route.discardDeclinedWrites(),
                () -> noteNoWork(arrival, request),
                holder);
        request.run.sendWarningsTo((name, remark) -> warnOnce(arrival, incoming, name, remark));
        return incoming;
    }

    private void warnOnce(Arrival arrival, Incoming incoming, String name, String remark) {
        if (warned.add(arrival.method + " " + incoming.pattern() + " " + remark)) {
            LOG.log(
                    Level.WARNING,
                    "transaction " + incoming.request.run.id + ": " + arrival.method + " " + arrival.path + " "
                            + ErrorNames.message(name, remark + ". This is logged once for each route"));
        }
    }

    /**
     * Handles a request that succeeded without using a wrapped pool or calling a service. The handler may have written
     * through an unwrapped pool, but may also have had nothing to do, for example after a cache hit.
     */
    private void noteNoWork(Arrival arrival, Request request) {
        if (!arrival.expectsWork()) {
            return;
        }

        if (!HAS_WRAPPED.get()) {
            request.run.failUnlessFailed(
                    "not-wrapped",
                    "this service has not wrapped any data source or HTTP client, so the handler's work may have"
                            + " committed outside the transaction. Use ConcordatDataSource or ConcordatHttpClient",
                    null);
        } else {
            request.run.warnOnce(
                    "not-wrapped",
                    "succeeded without using a wrapped data source or calling a service. Anything that it wrote was"
                            + " committed outside the transaction: wrap the pool, and use Concordat.propagate for other"
                            + " threads");
        }
    }

    /**
     * Logs why a run cannot commit, because the remedy usually lies in this service. A conflict is routine, and the
     * caller may retry it, so its level is DEBUG.
     */
    static void logFailure(ConcordatException error) {
        LOG.log(error instanceof ConcordatException.Conflict ? Level.DEBUG : Level.WARNING, error.getMessage(), error);
    }

    private Answered refuse(Transport.Headers headers, String name, String reason) {
        refusals.addRefusal(String.join(",", headers.values(SignedHeader.HEADER)), name, reason);
        ResponseHeader refusal = ResponseHeader.of(ResponseHeader.REFUSED).withReason(name, reason);
        return new Answered(new ServiceReply(
                refusal.toString(), 403, ErrorNames.message(name, "the transaction is refused: " + reason)));
    }

    private static Answered busy(SignedHeader header) {
        return answer(
                header,
                ResponseHeader.BUSY,
                429,
                ErrorNames.message(
                        "service-busy", "this replica is stopping, or has no thread for another transaction"));
    }

    private static Answered fail(SignedHeader header, Failure failure) {
        logFailure(failure.toException(header.terms().id(), null));
        return answer(header, failure.header(List.of()).toString(), failure.status(), failure.message());
    }

    private static Answered answer(SignedHeader header, String value, int status, String text) {
        return new Answered(new ServiceReply(header.signResponse(value), status, text));
    }

    /** Refuses new holds, and waits up to {@code limit} for the open holds to end. */
    public void drain(Duration limit) {
        holder.setStopping(true);
        holder.awaitEnd(limit.toMillis());
    }

    /** Rolls back the remaining holds, and waits for pending commit and rollback callbacks. */
    public void stop() {
        holder.dropAll();
        OutcomeWatcher.awaitAll();
        holder.setStopping(false); // The server may start again, for example after a JVM checkpoint.
    }
}
