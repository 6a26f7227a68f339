package io.github.concordattx;

import io.github.concordattx.internal.hold.Holder;
import io.github.concordattx.internal.request.Admission;
import io.github.concordattx.internal.request.Joined;
import io.github.concordattx.internal.wire.Keys;
import io.github.concordattx.internal.wire.Ticket;
import java.time.Duration;
import java.util.Objects;
import java.util.Optional;

/**
 * An application that joins the transactions of its callers. Create one for each server, and give it to {@link
 * io.github.concordattx.servlet.ConcordatFilter}; the Spring Boot starter does both.
 *
 * <p>The adapter of another server calls {@link #endHold} before authentication, and {@link #join} after it.
 */
public final class Service {
    private final Admission admission;

    private Service(Builder builder) {
        Keys keys = (builder.keys != null ? builder.keys : SigningKeys.fromEnvironment()).keys;
        if (builder.requireKey && !builder.testMode && keys.isEmpty()) {
            throw new IllegalStateException(
                    "this service has no signing key, so it would refuse every transaction. Set "
                            + Keys.VARIABLE
                            + " (in Spring also concordat.signing-keys) as in its callers. A test can use"
                            + " @ConcordatTestMode in Spring, and otherwise Service.Builder.testMode(true)");
        }

        Holder holder = new Holder(builder.name, builder.maxHolds, builder.threads);
        Optional<String> obstacle = holder.obstacle();
        boolean isMeantToHold = builder.maxHolds != null && builder.maxHolds > 0;
        if (isMeantToHold && obstacle.isPresent()) {
            throw new IllegalStateException(Holder.cannotHold(obstacle.get()) + ". Or remove max holds");
        }
        admission = new Admission(keys, builder.tracing, holder, builder.testMode);
    }

    public static Builder builder() {
        return new Builder();
    }

    /**
     * The library has answered a request itself, and the handler must not run.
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
     * <p><b>Unstable:</b> this is part of the API for adapters, which may change in any release before 1.0.
     *
     * @param route null if the request's route takes no part
     * @param method the HTTP method as the caller has sent it, in upper case
     * @param path the path of the URL as it was sent. With a segment "." or "..", a transaction is refused
     * @return null if the request has no transaction, or its route ignores it. Run its handler through {@link
     *     Concordat#outside}
     */
    public IncomingRequest join(Route route, String method, String path, Transport.Headers headers) throws Answered {
        try {
            Joined incoming = admission.join(route, method, path, headers);
            return incoming == null ? null : new IncomingRequest(incoming);
        } catch (Admission.Answered e) {
            throw new Answered(IncomingRequest.toPublic(e.response));
        }
    }

    /**
     * Answers the request with which a caller prepares or rolls back a held transaction, and does nothing for any other.
     * Its signature authorizes it. It is an OPTIONS request, which security and CORS middleware often reject.
     *
     * <p><b>Unstable:</b> this is part of the API for adapters, which may change in any release before 1.0.
     *
     * @param route as for {@link #join}. It need not take part, because the hold may belong to that of another method
     */
    public void endHold(Route route, String method, Transport.Headers headers) throws Answered {
        try {
            admission.endHold(route, method, headers);
        } catch (Admission.Answered e) {
            throw new Answered(IncomingRequest.toPublic(e.response));
        }
    }

    /**
     * Begins a graceful stop: takes no new holds, and waits for at most this long until the open ones have ended. Call
     * it while the server still accepts requests, because their callers must reach them.
     */
    public void drain(Duration limit) {
        admission.drain(limit);
    }

    /**
     * Ends a graceful stop: rolls back the remaining holds, and waits until all after-commit callbacks have run or were
     * dropped. Call it after the last request and before the pools close. An interrupt ends the waiting.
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

        private Builder() {}

        /** Sets the keys that the service shares with its callers. The default is {@link SigningKeys#fromEnvironment}. */
        public Builder signingKeys(SigningKeys value) {
            keys = value;
            return this;
        }

        /**
         * Sets whether {@link #build} fails without a signing key, as it does by default. Turn that off if no
         * route takes part. A service without a key refuses every transaction, and serves all other requests.
         */
        public Builder requireKey(boolean on) {
            requireKey = on;
            return this;
        }

        /**
         * Sets whether the service is tested in {@link TestMode}. It then needs no key, and a route that requires a
         * transaction also serves requests without one. The default is false.
         */
        public Builder testMode(boolean on) {
            testMode = on;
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
