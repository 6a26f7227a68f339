package io.github.concordattx;

import io.github.concordattx.internal.caller.ClusterCoordinator;
import io.github.concordattx.internal.caller.Coordinator;
import io.github.concordattx.internal.caller.FrameworkHooks;
import io.github.concordattx.internal.caller.Options;
import io.github.concordattx.internal.cluster.ClusterClient;
import io.github.concordattx.internal.request.Context;
import io.github.concordattx.internal.request.Effects;
import io.github.concordattx.internal.request.Request;
import io.github.concordattx.internal.support.ErrorNames;
import io.github.concordattx.internal.support.Json;
import io.github.concordattx.internal.wire.Names;
import io.github.concordattx.internal.wire.Survey;
import java.net.URI;
import java.nio.file.Path;
import java.util.Arrays;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.concurrent.Callable;
import java.util.function.Consumer;
import java.util.function.Function;

/**
 * A client for a Concordat cluster. The static methods act on the current thread's transaction.
 *
 * <p>Only an application that begins transactions needs a client. The client is thread-safe and does not need to be
 * closed, so share one instance across the application.
 *
 * <p>Throughout this library, a <em>run</em> is one execution of a transaction function. A retry is a new run, and at
 * most one run commits.
 */
public final class Concordat {
    private final Coordinator coordinator;

    Concordat(Coordinator coordinator) {
        this.coordinator = coordinator;
    }

    /**
     * Returns a client configured from the environment variables {@code CONCORDAT_HTTP_NODES},
     * {@code CONCORDAT_CREDENTIALS}, {@code CONCORDAT_TOKEN}, {@code CONCORDAT_CA} and {@code CONCORDAT_SIGNING_KEYS}.
     * The client connects on first use.
     */
    public static Concordat fromEnvironment() {
        return builder(System.getenv()).build();
    }

    /** See sdk/testdata/variables.json for test vectors. */
    static Builder builder(Map<String, String> variables) {
        Function<String, Optional<String>> variable = name -> Optional.ofNullable(variables.get("CONCORDAT_" + name))
                .map(String::strip)
                .filter(value -> !value.isEmpty());

        Builder builder = builder();
        variable.apply("HTTP_NODES").map(List::of).ifPresent(builder::nodes);
        variable.apply("CREDENTIALS").map(Path::of).ifPresent(builder::credentials);
        variable.apply("TOKEN").ifPresent(builder::token);
        variable.apply("CA").map(Path::of).ifPresent(builder::ca);
        variable.apply("SIGNING_KEYS").map(SigningKeys::parse).ifPresent(builder::signingKeys);
        return builder;
    }

    /** Returns a builder that ignores the environment. */
    public static Builder builder() {
        return new Builder();
    }

    /** Returns a transaction with the default options. */
    public Transaction transaction() {
        return new Transaction(coordinator, Options.DEFAULT);
    }

    /**
     * Asks the cluster for the outcome of a transaction, waiting up to 30 s for an answer.
     *
     * @throws ConcordatException.ClusterError with the reason {@code NOT_FOUND} if the cluster does not know the id.
     *     This answer is not final while a commit request may still be in flight
     * @throws ConcordatException.UnknownOutcome if the cluster reports a heuristic outcome
     */
    public Outcome get(String id) {
        return coordinator.get(Names.checkId(id));
    }

    /** Returns whether this thread takes part in a transaction. */
    public static boolean inTransaction() {
        return Context.joinedRequest() != null;
    }

    /**
     * Returns whether this thread must avoid reading and populating shared caches. This is true in two cases:
     *
     * <ul>
     *   <li>The thread may see uncommitted data, written by its own request or by an earlier call in a hold.
     *   <li>The transaction is serializable, and only reads that reach a database are checked for conflicts.
     * </ul>
     *
     * <p>This method may query the database. It returns false outside a run.
     */
    public static boolean mustBypassCaches() {
        Request request = Context.joinedRequest();
        if (request == null) {
            return false;
        }
        return request.run.terms.serializable() || request.sender.tickets.followsHeldCalls() || hasWritten();
    }

    /**
     * Returns whether this thread's request may have written anything, either directly or by calling a service. This
     * method may query the database. It returns false outside a run.
     */
    public static boolean hasWritten() {
        Request request = Context.joinedRequest();
        return request != null && (request.effects.commitSomething() || request.branches.haveWritten());
    }

    /**
     * Marks the whole transaction for rollback, regardless of what the current handler or function returns. Subsequent
     * statements and calls fail, and the caller receives a {@link ConcordatException.RollbackOnly} with the given
     * reason.
     *
     * @throws ConcordatException.NoTransaction if there is no transaction to roll back; see {@link #inTransaction}
     */
    public static void setRollbackOnly(String reason) {
        markRollbackOnly("set-rollback-only", reason);
    }

    static void markRollbackOnly(String name, String text) {
        Request request = Context.currentRequest();
        if (request == null) {
            throw ErrorNames.named(
                    "wrong-context",
                    new ConcordatException.NoTransaction(
                            null,
                            "there is no transaction to roll back; check Concordat.inTransaction() before"
                                    + " setRollbackOnly"));
        }
        request.run.setRollbackOnly(name, "marked as rollback-only: " + text);
    }

    /** Returns the id of the transaction that this thread takes part in. */
    public static Optional<String> currentId() {
        return Optional.ofNullable(Context.joinedRequest()).map(request -> request.run.id);
    }

    /**
     * Registers a callback to run after the global commit. The callback is discarded if an enclosing local transaction
     * rolls back.
     *
     * <p>In a caller, the callback runs before {@link Transaction#run} or {@link Transaction#call} returns. In a
     * service, it runs on another thread. A service learns the outcome by polling its database, so a request that
     * registers a callback must also use a database.
     *
     * <p>Callbacks are best-effort. They run in registration order and at most once, and their exceptions are logged.
     * They do not run if the outcome remains unknown or the process exits. Put work that must not be lost in a
     * database-backed job queue; see docs/guides/job-queues.md.
     *
     * <p>Outside a run, the callback runs in the {@code afterCompletion} phase of this thread's Spring transaction, so
     * it must use {@code REQUIRES_NEW} for any writes. If there is no Spring transaction, the callback runs
     * immediately, even inside a plain JDBC transaction. Code that uses plain JDBC should therefore commit before
     * calling this method.
     */
    public static void afterCommit(Runnable callback) {
        if (!addCallback(Effects.Trigger.COMMIT, only(Outcome.COMMIT, callback))) {
            callback.run();
        }
    }

    /**
     * Registers a callback to be invoked once the library knows that the run, or just this request, has rolled back.
     * Use it to undo changes outside the database, for example to remove a cache entry. If an enclosing local
     * transaction rolls back, the callback is invoked even if the run commits.
     *
     * <p>This method has an effect only inside a run or a Spring transaction. In other respects, it follows the rules
     * of {@link #afterCommit}.
     *
     * <p>Register the callback before making the change, because this method throws if the run has already failed. Each
     * retry registers its own callbacks. A service may still be running the previous run's callbacks while the retry is
     * in progress.
     */
    public static void afterRollback(Runnable callback) {
        addCallback(Effects.Trigger.ROLLBACK, only(Outcome.ABORT, callback));
    }

    /**
     * Registers a callback that receives the outcome of the current run, even if an enclosing local transaction rolls
     * back. The callback receives {@link Outcome#UNDECIDED} if this process cannot determine the outcome. Outside a
     * run, it is invoked immediately with {@link Outcome#COMMIT}.
     */
    public static void afterCompletion(Consumer<Outcome> callback) {
        Request request = Context.currentRequest();
        if (request == null) {
            callback.accept(Outcome.COMMIT);
        } else {
            request.addCallback(callback, Effects.Trigger.COMPLETION);
        }
    }

    private static Consumer<Outcome> only(Outcome expected, Runnable callback) {
        return outcome -> {
            if (outcome == expected) {
                callback.run();
            }
        };
    }

    /** Registers a callback with the run or the framework's local transaction. Returns false if neither exists. */
    private static boolean addCallback(Effects.Trigger trigger, Consumer<Outcome> callback) {
        Request request = Context.currentRequest();
        if (request == null) {
            return FrameworkHooks.followLocalTransaction(callback);
        }
        request.addCallback(callback, trigger);
        return true;
    }

    /**
     * Adds a payload to the caller's run. The payload describes work for a participant to perform as part of the
     * transaction, and the participant must be one that accepts payloads. A run can include one payload per
     * participant. Serializable runs cannot include payloads.
     *
     * @param json a JSON document of at most 64 KiB
     * @throws IllegalArgumentException if the JSON is invalid, or the run already has a payload for the participant
     */
    public static void addPayload(String participant, String json) {
        Request request = Context.currentRequest();
        if (request == null) {
            throw ErrorNames.named(
                    "wrong-context",
                    new ConcordatException.NoTransaction(
                            null, "a payload needs a transaction function; call addPayload in one, or use submit"));
        }
        request.addPayload(participant, Json.parse(json).toString());
    }

    /**
     * Allows a run to call this handler more than once, by declaring that the calls are independent of each other. Each
     * call becomes a separate branch, so the calls cannot see each other's writes. They may also block on each other's
     * locks or cause lost updates. {@link Transaction#hold} avoids these risks.
     *
     * <p>Call this method before the first statement. It does nothing outside a run.
     *
     * @throws ConcordatException.RollbackOnly in a serializable transaction
     */
    public static void independentCalls() {
        Request request = Context.currentRequest();
        if (request != null) {
            request.declareIndependent();
        }
    }

    /**
     * Runs work outside the current transaction. Its calls carry no transaction header, and its statements commit on
     * their own.
     *
     * <p>The work cannot see the request's uncommitted rows. If a background job needs those rows, start it from
     * {@link #afterCommit} or from a database-backed job queue. Use the queue if the job must survive a crash.
     */
    public static <E extends Throwable> void outside(Action<E> work) throws E {
        Context.run(Context.forOutsideWork(), work);
    }

    /** Like {@link #outside}, for work that returns a value. */
    public static <T, E extends Throwable> T callOutside(Work<T, E> work) throws E {
        return Context.call(Context.forOutsideWork(), work);
    }

    /**
     * Wraps a task so that it takes part in this thread's run, whichever thread executes it. Wait for the task to
     * finish before the request ends.
     */
    public static Runnable propagate(Runnable task) {
        Context context = Context.forTask();
        HandOver lost = context == null ? HandOver.ofTask() : null;
        return lost != null ? lost.wrap(task) : () -> Context.run(context, task::run);
    }

    /** Like {@link #propagate(Runnable)}, for a task that returns a value. */
    public static <T> Callable<T> propagate(Callable<T> task) {
        Context context = Context.forTask();
        HandOver lost = context == null ? HandOver.ofTask() : null;
        return lost != null ? () -> lost.call(task::call) : () -> Context.call(context, task::call);
    }

    /**
     * Wraps an executor's task so that it cannot accidentally commit outside the transaction. If this method is called
     * during a run, the task may only make plain reads, which do not see the run's writes. Its other work fails the run,
     * unless it is wrapped in {@link #propagate propagate} or {@link #outside outside}.
     */
    public static Runnable guard(Runnable task) {
        HandOver handOver = HandOver.ofTask();
        if (handOver != null) {
            return handOver.wrap(task);
        }
        return Context.isOutside() ? propagate(task) : task;
    }

    /** Configures a client. Passing null for the credentials, token, CA or signing keys leaves that option unset. */
    public static final class Builder {
        private List<URI> nodes = List.of();
        private Path credentials;
        private Path ca;
        private String token;
        private Tracing tracing = Tracing.detect();
        private SigningKeys signingKeys = SigningKeys.parse(null);

        private Builder() {}

        /** Sets the URLs of the nodes' HTTP interfaces. */
        public Builder nodes(List<String> urls) {
            nodes = Arrays.stream(String.join(",", urls).split("(?U)[,\\s]+"))
                    .filter(url -> !url.isEmpty())
                    .map(Builder::parseNode)
                    .toList();
            return this;
        }

        private static URI parseNode(String url) {
            if (url.contains("?")) { // The query string may contain a secret, and error messages quote the URL.
                throw new IllegalArgumentException(ErrorNames.message(
                        "client-not-configured",
                        "remove the query string from the URL of the node " + url.substring(0, url.indexOf('?'))));
            }
            if (!url.matches("(?i)https?://([^/]*@)?([^:/]+|\\[.+])(:[0-9]*)?(/.*)?")) {
                throw new IllegalArgumentException(ErrorNames.message(
                        "client-not-configured", "the node \"" + url + "\" is not a URL such as https://HOST:7201"));
            }
            int colon = url.indexOf(':');
            String scheme = url.substring(0, colon).toLowerCase(Locale.ROOT);
            return URI.create(scheme + url.substring(colon).replaceFirst("/+$", ""));
        }

        /**
         * Sets the client's credentials: either a PEM file containing its certificate, CAs and PKCS #8 key, or a
         * directory containing {@code tls.crt}, {@code tls.key} and {@code ca.crt}. The client reloads renewed files
         * within 10 s, or after a request to the cluster fails.
         */
        public Builder credentials(Path path) {
            credentials = path;
            return this;
        }

        /** Sets a bearer token to use instead of a client certificate. */
        public Builder token(String value) {
            String trimmed = value == null ? "" : value.replace("\uFEFF", "").strip();
            token = trimmed.isEmpty() ? null : trimmed;
            return this;
        }

        /** Sets a PEM file of trusted CAs. Defaults to the CAs in the credentials, or else the JVM's trust store. */
        public Builder ca(Path path) {
            ca = path;
            return this;
        }

        /**
         * Sets the keys that sign calls to services. Without a key, a transaction can use only the caller's own
         * databases.
         */
        public Builder signingKeys(SigningKeys keys) {
            signingKeys = keys == null ? SigningKeys.parse(null) : keys;
            return this;
        }

        /** Sets the tracing implementation. The default is {@link Tracing#detect}. */
        public Builder tracing(Tracing value) {
            tracing = Objects.requireNonNull(value, "tracing");
            return this;
        }

        public Concordat build() {
            if (token != null && !token.matches("\\p{Graph}+")) { // The HTTP client's error would quote it.
                throw new IllegalArgumentException(ErrorNames.message(
                        "client-not-configured", "the token must be one word of printable ASCII characters"));
            }
            if (token != null
                    && nodes.stream().anyMatch(node -> node.getScheme().equals("http"))) {
                throw new IllegalArgumentException(ErrorNames.message(
                        "client-not-configured",
                        "an http:// node would receive the token without encryption; use https://, or remove the"
                                + " token"));
            }
            if (Survey.isOn()) {
                return new TestMode().client();
            }
            return new Concordat(new ClusterCoordinator(
                    new ClusterClient(nodes, credentials, ca, token, tracing), signingKeys.keys, tracing));
        }
    }
}
