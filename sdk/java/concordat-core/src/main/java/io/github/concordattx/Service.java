package io.github.concordattx;

import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.List;
import java.util.Objects;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.regex.Pattern;

/**
 * An application that joins the transactions of its callers. Create one for each server, and give it to {@link
 * io.github.concordattx.servlet.ConcordatFilter}; the Spring Boot starter does both.
 *
 * <p>The adapter of another server calls {@link #endHold} before authentication, and {@link #join} after it.
 */
public final class Service {
    private static final System.Logger LOG = System.getLogger(Service.class.getName());

    /** Whether this process has wrapped any data source or HTTP client. */
    static final AtomicBoolean HAS_WRAPPED = new AtomicBoolean();

    /** Finds the segments "." and "..", also escaped or with parameters, as in "..;x". Only some routers resolve them. */
    private static final Pattern DOT_SEGMENT = Pattern.compile("(?i)(/|%2f)(\\.|%2e){1,2}($|/|%2f|;|%3b)");

    private final SigningKeys keys;
    private final Tracing tracing;
    private final Holds holds;
    /** The methods and patterns of the routes for which a warning was logged, each with that warning. */
    private final Set<String> warned = ConcurrentHashMap.newKeySet();

    private Service(Builder builder) {
        keys = builder.keys != null ? builder.keys : SigningKeys.fromEnvironment();
        if (builder.requireKey && keys.keys.isEmpty()) {
            throw new IllegalStateException(
                    "this service has no signing key, so it would refuse every transaction. Set "
                            + SigningKeys.VARIABLE
                            + " (in Spring also concordat.signing-keys) as in its callers. A test can use"
                            + " @ConcordatTestMode in Spring, and otherwise Service.Builder.requireKey(false)");
        }

        tracing = builder.tracing;
        holds = new Holds(builder.name, builder.maxHolds, builder.threads);

        Optional<String> obstacle = holds.obstacle();
        boolean isMeantToHold = builder.maxHolds != null && builder.maxHolds > 0;
        if (isMeantToHold && obstacle.isPresent()) {
            throw new IllegalStateException(Holds.cannotHold(obstacle.get()) + ". Or remove max holds");
        }
    }

    public static Builder builder() {
        return new Builder();
    }

    /** The library has answered a request itself, and the handler must not run. */
    @SuppressWarnings("serial")
    public static final class Answered extends Exception {
        private final transient IncomingRequest.Reply reply;

        private Answered(IncomingRequest.Reply reply) {
            super(reply.text(), null, false, false);
            this.reply = reply;
        }

        /**
         * Returns the response. With status 421 or 429, first read the request's body: a client that is still sending
         * could otherwise miss the response, which tells it to send the request again.
         */
        public IncomingRequest.Reply reply() {
            return reply;
        }
    }

    /**
     * Verifies a request's transaction, and joins it. This may wait for an earlier call of the same transaction.
     *
     * <p>Hide the header {@link OutgoingCall#TRANSACTION} from the handler. If that passed it on with the other headers,
     * the next service would prepare work that nobody commits.
     *
     * @param route null if the request's route takes no part
     * @param method the HTTP method as the caller has sent it, in upper case
     * @param path the path of the URL as it was sent. With a segment "." or "..", a transaction is refused
     * @return null if the request has no transaction, or its route ignores it. Run its handler through {@link
     *     Concordat#local}
     */
    public IncomingRequest join(Route route, String method, String path, Transport.Headers headers) throws Answered {
        boolean hasHeader = !headers.values(OutgoingCall.TRANSACTION).isEmpty();
        if (hasHeader && DOT_SEGMENT.matcher(path).find()) {
            throw refuse("routers disagree about the path " + path
                    + ", so its route is unknown. Send it without the segments \".\" and \"..\"");
        }

        if (!hasHeader || ignores(route)) {
            checkNotNested();
            if (route != null && route.incoming() == Route.Incoming.REQUIRE) {
                String advice = "this route requires a transaction: call it from a transaction function, with an HTTP"
                        + " client that sends the header " + OutgoingCall.TRANSACTION;
                throw new Answered(new IncomingRequest.Reply(null, 400, advice));
            }
            return null;
        }

        endHold(route, method, headers);
        if (route == null) {
            throw refuse(method + " " + path
                    + " takes no part in transactions. Name it in concordat.routes with incoming=accept"
                    + " (without Spring, in the routes of ConcordatFilter), or call it as local work");
        }

        Arrival arrival = new Arrival(verify(method, headers), route, method, path, headers);
        Holding holding = holding(arrival.header);
        if (holding == Holding.ON) {
            return ownTicket(arrival.header) == null ? beginHold(arrival) : resumeHold(arrival);
        }
        if (!holds.tryEnterWithoutHold()) {
            throw busy(arrival.header);
        }
        return accept(arrival, arrival.terms(), new Tickets(holding));
    }

    /**
     * Answers the request with which a caller prepares or rolls back a held transaction, and does nothing for any other.
     * Its signature authorizes it. It is an OPTIONS request, which security and CORS middleware often reject.
     *
     * @param route as for {@link #join}. It need not take part, because the hold may belong to that of another method
     */
    public void endHold(Route route, String method, Transport.Headers headers) throws Answered {
        boolean endsHold = headers.values(OutgoingCall.TRANSACTION).stream().anyMatch(value -> value.contains(";end="));
        if (!endsHold || ignores(route)) {
            return;
        }

        SignedHeader header = verify(method, headers);
        if (!method.equals("OPTIONS")) {
            throw refuse("only an OPTIONS request can end a held transaction");
        }

        if (header.end() == SignedHeader.End.PREPARE) {
            throw new Answered(resumeHold(new Arrival(header, Route.ACCEPT, method, "", headers))
                    .prepareHold());
        }

        // The protected reads of a hold that has ended already are unknown, so its run must not go on.
        Hold hold = findHold(header).orElseThrow(() -> fail(header, Hold.lost()));
        ReceiptsHeader dropped = hold.dropAndReportReads();
        throw answer(header, dropped.toString(), dropped.isFailure() ? 409 : 200, "rolled back");
    }

    /** If an adapter further out has joined this request and hidden its header, the handler would commit alone. */
    private static void checkNotNested() throws Answered {
        Context context = Context.current();
        Request outer = context == null ? null : context.request();

        if (outer != null && outer.role == Request.Role.SERVICE && !outer.ended) {
            String problem = "ConcordatFilter or another adapter is installed twice. Remove the inner one";
            outer.failUnlessFailed(problem, null);
            throw new Answered(new IncomingRequest.Reply(null, 500, problem));
        }
    }

    private static boolean ignores(Route route) {
        return route != null && route.incoming() == Route.Incoming.IGNORE;
    }

    /** A request whose header is verified. */
    private record Arrival(SignedHeader header, Route route, String method, String path, Transport.Headers headers) {
        Terms terms() {
            return header.terms().limit(route.maxTimeout().toMillis());
        }
    }

    private SignedHeader verify(String method, Transport.Headers headers) throws Answered {
        try {
            return SignedHeader.verify(
                    method,
                    String.join(",", headers.values(OutgoingCall.TRANSACTION)),
                    keys,
                    System.currentTimeMillis());
        } catch (IllegalArgumentException e) {
            throw refuse(e.getMessage());
        }
    }

    private Holding holding(SignedHeader header) {
        if (header.tickets() == null) {
            return Holding.NOT_ASKED;
        }
        if (holds.areTurnedOff()) {
            return Holding.TURNED_OFF;
        }
        return header.tickets().contains(new Ticket(holds.name, Ticket.BUSY)) ? Holding.CALL_BACK : Holding.ON;
    }

    private Ticket ownTicket(SignedHeader header) {
        return header.tickets().stream()
                .filter(ticket -> ticket.service().equals(holds.name))
                .findAny()
                .orElse(null);
    }

    private IncomingRequest beginHold(Arrival arrival) throws Answered {
        Optional<String> obstacle = holds.obstacle();
        if (obstacle.isPresent()) {
            throw fail(arrival.header, Failure.rollbackOnly(Holds.cannotHold(obstacle.get()), null));
        }

        Hold hold = holds.tryOpen(arrival.terms());
        if (hold == null) {
            throw busy(arrival.header);
        }

        IncomingRequest incoming = acceptInto(hold, arrival);
        hold.begin(incoming.request);
        return incoming;
    }

    private IncomingRequest resumeHold(Arrival arrival) throws Answered {
        // A new branch in place of a lost one would let the run commit without the work of the earlier calls.
        Hold hold = findHold(arrival.header).orElseThrow(() -> fail(arrival.header, Hold.lost()));

        IncomingRequest incoming = acceptInto(hold, arrival);
        try {
            hold.resume(incoming.request, ownTicket(arrival.header));
            return incoming;
        } catch (ConcordatException e) {
            throw new Answered(incoming.finish(0));
        }
    }

    private Optional<Hold> findHold(SignedHeader header) throws Answered {
        Ticket ticket = ownTicket(header);
        if (ticket != null && ticket.namesStep() && !ticket.isFrom(holds.holder)) {
            throw answer(
                    header, ReceiptsHeader.ELSEWHERE + holds.holder, 421, "another replica holds this transaction");
        }
        return holds.find(header.terms(), ticket);
    }

    private IncomingRequest acceptInto(Hold hold, Arrival arrival) {
        return accept(
                arrival, arrival.terms().limit(hold.timeLeft()), new Tickets(arrival.header.tickets(), holds.name));
    }

    private IncomingRequest accept(Arrival arrival, Terms terms, Tickets tickets) {
        Trace trace = Trace.start(tracing, "concordat.request", arrival.headers);
        trace.span().attribute("concordat.id", terms.id());

        Request request = new Request(Request.Role.SERVICE, terms, keys, arrival.route.isolation(), tickets, trace);
        IncomingRequest incoming =
                new IncomingRequest(request, arrival.header, () -> noteNoWork(arrival, request), holds);
        request.warnings = remark -> warnOnce(arrival, incoming, remark);
        return incoming;
    }

    private void warnOnce(Arrival arrival, IncomingRequest incoming, String remark) {
        if (warned.add(arrival.method + " " + incoming.pattern() + " " + remark)) {
            LOG.log(
                    Level.WARNING,
                    "transaction " + incoming.request.id + ": " + arrival.method + " " + arrival.path + " " + remark
                            + ". This is logged once for each route");
        }
    }

    /** The handler may have used a pool that is not wrapped. But it may also be correct, as when a cache had the answer. */
    private void noteNoWork(Arrival arrival, Request request) {
        if (!arrival.route.expectsWork(arrival.method)) {
            return;
        }

        if (!HAS_WRAPPED.get()) {
            request.failUnlessFailed(
                    "this service has wrapped no data source and no HTTP client, so the handler's work may have"
                            + " committed already. Use ConcordatDataSource or ConcordatHttpClient",
                    null);
        } else {
            request.warnOnce(
                    "has succeeded without a wrapped data source or a call. If it has written, that has committed"
                            + " outside the transaction: wrap the pool, and use Concordat.propagate for other threads");
        }
    }

    private static Answered refuse(String reason) {
        ReceiptsHeader refusal = ReceiptsHeader.of(ReceiptsHeader.REFUSED).withReason(reason);
        return new Answered(
                new IncomingRequest.Reply(refusal.toString(), 403, "the transaction is refused: " + reason));
    }

    private static Answered busy(SignedHeader header) {
        return answer(
                header, ReceiptsHeader.BUSY, 429, "this replica has no thread for another transaction, or is stopping");
    }

    private static Answered fail(SignedHeader header, Failure failure) {
        return answer(header, failure.header(List.of()).toString(), failure.status(), failure.message());
    }

    private static Answered answer(SignedHeader header, String value, int status, String text) {
        return new Answered(new IncomingRequest.Reply(header.signResponse(value), status, text));
    }

    /**
     * Begins a graceful stop: takes no new holds, and waits for at most this long until the open ones have ended. Call
     * it while the server still accepts requests, because their callers must reach them.
     */
    public void drain(Duration limit) {
        holds.setStopping(true);
        holds.awaitEnd(limit.toMillis());
    }

    /**
     * Ends a graceful stop: rolls back the remaining holds, and waits until all after-commit callbacks have run or were
     * dropped. Call it after the last request and before the pools close. An interrupt ends the waiting.
     */
    public void stop() {
        holds.dropAll();
        OutcomeWatcher.awaitAll();
        holds.setStopping(false); // The server may start again, as after a checkpoint of the JVM.
    }

    /** Configures a service. */
    public static final class Builder {
        private SigningKeys keys;
        private Tracing tracing = Tracing.detect();
        private String name;
        private Integer maxHolds;
        private int threads = 200;
        private boolean requireKey = true;

        private Builder() {}

        /** Sets the keys that the service shares with its callers. The default is {@link SigningKeys#fromEnvironment}. */
        public Builder signingKeys(SigningKeys value) {
            keys = value;
            return this;
        }

        /**
         * Sets whether {@link #build} fails without a signing key, as it does by default. Turn that off in a test, or if no
         * route takes part. A service without a key refuses every transaction, and serves all other requests.
         */
        public Builder requireKey(boolean on) {
            requireKey = on;
            return this;
        }

        /**
         * Sets the name, which a service needs to {@link Transaction#hold hold}. It must be the same in all replicas, and
         * differ from that of every other service.
         *
         * @param value 1 to 64 of {@code [A-Za-z0-9._-]}, or null for none
         */
        public Builder name(String value) {
            if (value != null && !value.matches(Ticket.NAME)) {
                throw new IllegalArgumentException(
                        "a service name must be 1 to 64 of [A-Za-z0-9._-], not \"" + value + "\"");
            }
            name = value;
            return this;
        }

        /**
         * Limits the connections of each pool that are held between calls; 0 turns holding off. The default is three
         * quarters of the pool's size, or 8 if that is unlimited or unknown.
         */
        public Builder maxHolds(int limit) {
            if (limit < 0) {
                throw new IllegalArgumentException("maxHolds must be at least 0, not " + limit);
            }
            maxHolds = limit;
            return this;
        }

        /**
         * Tells how many requests the server can run at once, so that each hold keeps a thread for its next call. The
         * default is 200, as in Tomcat. With virtual threads, pass {@link Integer#MAX_VALUE}.
         */
        public Builder threads(int count) {
            if (count < 1) {
                throw new IllegalArgumentException("threads must be at least 1, not " + count);
            }
            threads = count;
            return this;
        }

        /** Sets where spans go. The default is {@link Tracing#detect}. */
        public Builder tracing(Tracing value) {
            tracing = Objects.requireNonNull(value, "tracing");
            return this;
        }

        /**
         * Returns the service.
         *
         * @throws IllegalStateException if the service has no signing key; or if {@link #maxHolds} is above 0, but it has
         *     no name or a single thread
         */
        public Service build() {
            return new Service(this);
        }
    }
}
