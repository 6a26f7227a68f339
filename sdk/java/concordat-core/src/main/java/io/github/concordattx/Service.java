package io.github.concordattx;

import io.github.concordattx.internal.caller.FrameworkHooks;
import io.github.concordattx.internal.hold.Holder;
import io.github.concordattx.internal.request.Admission;
import io.github.concordattx.internal.request.Joined;
import io.github.concordattx.internal.request.OrdinaryRequest;
import io.github.concordattx.internal.request.SurveyedRequest;
import io.github.concordattx.internal.support.ErrorNames;
import io.github.concordattx.internal.wire.Failure;
import io.github.concordattx.internal.wire.Keys;
import io.github.concordattx.internal.wire.Survey;
import io.github.concordattx.internal.wire.Ticket;
import java.time.Duration;
import java.util.Objects;
import java.util.Optional;

/**
 * Lets an application join its callers' transactions. Create one instance per server and pass it to
 * {@link io.github.concordattx.servlet.ConcordatFilter}. The Spring Boot starter does both for you.
 *
 * <p>An adapter for another kind of server calls {@link #endHold} before authentication and {@link #join} after it.
 */
public final class Service {
    private final Admission admission;
    private final boolean surveys;
    private final boolean readWaits;

    private Service(Builder builder) {
        surveys = Survey.isOn();
        readWaits = builder.readWaits;
        boolean testMode = builder.testMode || surveys;

        Keys keys = (builder.keys != null ? builder.keys : SigningKeys.fromEnvironment()).keys;
        if (builder.requireKey && !testMode && keys.isEmpty()) {
            throw new IllegalStateException(ErrorNames.message(
                    "no-signing-key",
                    "this service has no signing key, so it would refuse every transaction. Set "
                            + Keys.VARIABLE
                            + " (in Spring also concordat.signing-keys) to the value that its callers use. A test can"
                            + " use @ConcordatTestMode in Spring, and otherwise Service.Builder.testMode(true)"));
        }

        Holder holder = new Holder(builder.name, builder.maxHolds, builder.threads);
        Optional<String> obstacle = holder.obstacle();
        boolean isMeantToHold = builder.maxHolds != null && builder.maxHolds > 0;
        if (isMeantToHold && obstacle.isPresent()) {
            Failure failure = Holder.cannotHold(obstacle.get());
            throw new IllegalStateException(
                    ErrorNames.message(failure.name(), failure.text() + ". Or remove max holds"));
        }
        admission = new Admission(keys, builder.tracing, holder, testMode);
    }

    public static Builder builder() {
        return new Builder();
    }

    /**
     * Signals that the library has produced the response itself, so the handler must not run.
     *
     * <p><b>Unstable:</b> this is part of the API for adapters, which may change in any release before 1.0.
     */
    @SuppressWarnings("serial")
    public static final class Answered extends Exception {
        private final transient IncomingRequest.Reply reply;

        private Answered(IncomingRequest.Reply reply) {
            super(reply.text(), null, false, false);
            this.reply = reply;
        }

        /**
         * Returns the response to send. If its status is 421 or 429, drain the request body first. These statuses ask
         * the client to resend the request, and a client that is still uploading could miss the response.
         */
        public IncomingRequest.Reply reply() {
            return reply;
        }
    }

    /**
     * Verifies a request's transaction header and joins the transaction. This method may block until an earlier call in
     * the same transaction has finished.
     *
     * <p>Hide the {@link OutgoingCall#TRANSACTION} header from the handler. If the handler forwarded it along with its
     * other headers, the next service would prepare its work, but the library would not collect the receipts, so that
     * work would never commit.
     *
     * <p><b>Unstable:</b> this is part of the API for adapters, which may change in any release before 1.0.
     *
     * @param route the route's options, or null if the route does not take part in transactions
     * @param method the HTTP method that the caller sent, in upper case
     * @param path the raw URL path. The transaction is refused if the path contains a "." or ".." segment
     * @return the joined request, or null if the request carries no transaction or the route ignores transactions. If
     *     the result is null, invoke the handler through {@link #serveOrdinary}, or {@link Concordat#outside} unless
     *     the protocol is HTTP
     */
    public IncomingRequest join(Route route, String method, String path, Transport.Headers headers) throws Answered {
        try {
            Joined incoming = admission.join(route, method, path, headers);
            if (incoming == null && surveys && (route == null || route.incoming() != Route.Incoming.IGNORE)) {
                FrameworkHooks.beforeSurveyedRequest();
                incoming = new SurveyedRequest(Objects.requireNonNullElse(route, Route.ACCEPT), method, path);
            }
            return incoming == null ? null : new IncomingRequest(incoming);
        } catch (Admission.Answered e) {
            throw new Answered(IncomingRequest.toPublic(e.response));
        }
    }

    /**
     * Runs the handler of an HTTP request that has not joined a transaction. Its statements commit as usual. Unless the
     * method is GET or HEAD, its reads may wait briefly for undecided transactions; see {@link Route#readWaits}.
     *
     * <p><b>Unstable:</b> this is part of the API for adapters, which may change in any release before 1.0.
     *
     * @param route the route's options, as for {@link #join}
     */
    public <E extends Throwable> void serveOrdinary(Route route, String method, Action<E> handler) throws E {
        if ((route == null ? readWaits : route.readWaits()) && !OrdinaryRequest.isGetOrHead(method)) {
            OrdinaryRequest.run(handler);
        } else {
            Concordat.outside(handler);
        }
    }

    /**
     * Handles a caller's request to prepare or roll back a hold, and does nothing for other requests. The caller sends
     * a signed OPTIONS request, which needs no other authorization. Call this method before security and CORS
     * middleware, which often reject OPTIONS requests.
     *
     * <p><b>Unstable:</b> this is part of the API for adapters, which may change in any release before 1.0.
     *
     * @param route the route's options, as for {@link #join}. The request is handled even if this is null, because a
     *     route that is declared only for POST, for example, does not match an OPTIONS request
     */
    public void endHold(Route route, String method, Transport.Headers headers) throws Answered {
        try {
            admission.endHold(route, method, headers);
        } catch (Admission.Answered e) {
            throw new Answered(IncomingRequest.toPublic(e.response));
        }
    }

    /**
     * Begins a graceful shutdown: refuses new holds, and waits up to {@code limit} for the open holds to end. Call this
     * while the server still accepts requests, because callers must be able to reach their holds.
     */
    public void drain(Duration limit) {
        admission.drain(limit);
    }

    /**
     * Completes a graceful shutdown: rolls back the remaining holds, and waits until all after-commit callbacks have
     * run or been discarded. Call this after the last request and before closing the pools. Interrupting the thread
     * ends the wait.
     */
    public void stop() {
        admission.stop();
    }

    /** Configures a service. */
    public static final class Builder {
        private SigningKeys keys;
        private Tracing tracing = Tracing.detect();
        private String name;
        private Integer maxHolds;
        private int threads = 200;
        private boolean requireKey = true;
        private boolean testMode;
        private boolean readWaits = true;

        private Builder() {}

        /** Sets the keys that the service shares with its callers. The default is {@link SigningKeys#fromEnvironment}. */
        public Builder signingKeys(SigningKeys value) {
            keys = value;
            return this;
        }

        /**
         * Sets whether {@link #build} fails without a signing key. The default is true; turn it off if no route takes
         * part in transactions. A service without a key refuses every transaction, but serves all other requests.
         */
        public Builder requireKey(boolean on) {
            requireKey = on;
            return this;
        }

        /**
         * Sets whether the service runs in {@link TestMode}. In test mode, the service needs no signing key, and even
         * routes that require a transaction accept requests that have none. The default is false, but test
         * mode is always on during a survey.
         */
        public Builder testMode(boolean on) {
            testMode = on;
            return this;
        }

        /** Sets {@link Route#readWaits} for the routes that have no options. The default is true. */
        public Builder readWaits(boolean on) {
            readWaits = on;
            return this;
        }

        /**
         * Sets the service name, which is required for {@link Transaction#hold holds}. All replicas must use the same
         * name, and no other service may use it.
         *
         * @param value 1 to 64 characters from {@code [A-Za-z0-9._-]}, or null for no name
         */
        public Builder name(String value) {
            if (value != null && !value.matches(Ticket.NAME)) {
                throw new IllegalArgumentException(
                        "a service name must be 1 to 64 characters from [A-Za-z0-9._-], not \"" + value + "\"");
            }
            name = value;
            return this;
        }

        /**
         * Limits how many connections per pool can be held between calls. Zero disables holds. The default is three
         * quarters of the pool size, or 8 if the size is unlimited or unknown.
         */
        public Builder maxHolds(int limit) {
            if (limit < 0) {
                throw new IllegalArgumentException("maxHolds must be at least 0, not " + limit);
            }
            maxHolds = limit;
            return this;
        }

        /**
         * Declares how many requests the server can handle concurrently, so that each hold can reserve a thread for its
         * next call. The default is 200, as in Tomcat. With virtual threads, pass {@link Integer#MAX_VALUE}.
         */
        public Builder threads(int count) {
            if (count < 1) {
                throw new IllegalArgumentException("threads must be at least 1, not " + count);
            }
            threads = count;
            return this;
        }

        /** Sets the tracing implementation. The default is {@link Tracing#detect}. */
        public Builder tracing(Tracing value) {
            tracing = Objects.requireNonNull(value, "tracing");
            return this;
        }

        /**
         * Builds the service.
         *
         * @throws IllegalStateException if a required signing key is missing, or if {@link #maxHolds} is positive but
         *     the service has no name or only one thread
         */
        public Service build() {
            return new Service(this);
        }
    }
}
