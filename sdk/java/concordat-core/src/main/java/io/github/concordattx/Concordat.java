package io.github.concordattx;

import io.github.concordattx.internal.caller.ClusterCoordinator;
import io.github.concordattx.internal.caller.Coordinator;
import io.github.concordattx.internal.caller.FrameworkHooks;
import io.github.concordattx.internal.caller.Options;
import io.github.concordattx.internal.cluster.ClusterClient;
import io.github.concordattx.internal.request.Context;
import io.github.concordattx.internal.request.Effects;
import io.github.concordattx.internal.request.Request;
import io.github.concordattx.internal.support.Json;
import io.github.concordattx.internal.wire.Names;
import java.net.URI;
import java.nio.file.Path;
import java.util.List;
import java.util.Objects;
import java.util.Optional;
import java.util.concurrent.Callable;
import java.util.function.Consumer;

/**
 * The client of a cluster, and static methods that act on the current thread's transaction.
 *
 * <p>Only a caller needs a client. It is safe for concurrent use, and needs no closing; share one in an application.
 */
public final class Concordat {
    private final Coordinator coordinator;

    Concordat(Coordinator coordinator) {
        this.coordinator = coordinator;
    }

    /**
     * Returns a client that is configured by {@code CONCORDAT_HTTP_NODES}, {@code CONCORDAT_CREDENTIALS}, {@code
     * CONCORDAT_TOKEN}, {@code CONCORDAT_CA} and {@code CONCORDAT_SIGNING_KEYS}. It connects when it is first used.
     */
    public static Concordat fromEnvironment() {
        Builder builder = builder().signingKeys(SigningKeys.fromEnvironment());
        variable("HTTP_NODES").ifPresent(urls -> builder.nodes(List.of(urls.split(",", -1))));
        variable("CREDENTIALS").map(Path::of).ifPresent(builder::credentials);
        variable("TOKEN").ifPresent(builder::token);
        variable("CA").map(Path::of).ifPresent(builder::ca);
        return builder.build();
    }

    private static Optional<String> variable(String name) {
        return Optional.ofNullable(System.getenv("CONCORDAT_" + name)).filter(value -> !value.isBlank());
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
     * Asks the cluster for the outcome of a transaction, for up to 30 s.
     *
     * @throws ConcordatException.ClusterError with the reason {@code NOT_FOUND} if the cluster does not know the id.
     *     That is not final while a Submit may be on its way
     * @throws ConcordatException.UnknownOutcome if the cluster reports a heuristic
     */
    public Outcome get(String id) {
        return coordinator.get(Names.checkId(id));
    }

    /** Returns whether this thread takes part in a transaction. */
    public static boolean inTransaction() {
        Context context = Context.current();
        return context != null && context.joined();
    }

    /**
     * Returns whether this thread must neither use nor fill a shared cache. That is so if it may read uncommitted data:
     * its own writes, or those of an earlier call that a service holds. It is also so in a serializable transaction,
     * because only reads of a database are validated. This may send a query. Outside a run it returns false.
     */
    public static boolean mustBypassCaches() {
        Request request = Context.currentRequest();
        if (request == null) {
            return false;
        }
        return request.run.terms.serializable() || request.sender.tickets.followsHeldCalls() || hasWritten();
    }

    /**
     * Returns whether this thread's request may have written, in a database or through a call. This may send a query.
     * Outside a run it returns false.
     */
    public static boolean hasWritten() {
        Request request = Context.currentRequest();
        return request != null && (request.effects.commitSomething() || request.branches.haveWritten());
    }

    /**
     * Makes the whole transaction roll back, whatever this handler or function returns. Its further statements and
     * calls fail, and the caller gets a {@link ConcordatException.RollbackOnly} with the reason.
     *
     * @throws ConcordatException.NoTransaction if there is nothing to roll back; see {@link #inTransaction}
     */
    public static void setRollbackOnly(String reason) {
        Request request = Context.currentRequest();
        if (request == null) {
            throw new ConcordatException.NoTransaction(
                    null, "there is no transaction to roll back; ask Concordat.inTransaction() before setRollbackOnly");
        }
        request.run.setRollbackOnly("marked as rollback-only: " + reason);
    }

    /** Returns the id of the transaction that this thread takes part in. */
    public static Optional<String> currentId() {
        return Optional.ofNullable(Context.current()).filter(Context::joined).map(context -> context.request().run.id);
    }

    /**
     * Runs a callback after the global commit, unless a local transaction around this call rolls back. A caller runs it
     * before its transaction returns. A service runs it on another thread, and must have used a database in the request.
     *
     * <p>Callbacks are best effort. They run in order and at most once, and not at all if the outcome stays unknown or
     * the process ends; their exceptions are logged. Work that must not be lost belongs in a job queue in the database:
     * see docs/guides/job-queues.md.
     *
     * <p>Outside a run, it follows Spring's transaction on this thread. The callback then runs in
     * {@code afterCompletion}, where a write needs {@code REQUIRES_NEW}. Without such a transaction it runs
     * immediately, also inside a transaction of plain JDBC, so call this method after that commit.
     */
    public static void afterCommit(Runnable callback) {
        if (!addCallback(Effects.Trigger.COMMIT, only(Outcome.COMMIT, callback))) {
            callback.run();
        }
    }

    /**
     * Runs a callback once the run or this request is known to be rolled back, to undo what the database cannot, such as
     * an entry in a cache. If a local transaction around this call rolls back, it also runs after the run's commit. In
     * all else it is like {@link #afterCommit}. Where that would run a callback immediately, this does nothing.
     *
     * <p>Call it before the work that it undoes, because it throws if the run has failed already. Each run that is
     * retried has its own callbacks, and those of a service may run while the retry is in progress.
     */
    public static void afterRollback(Runnable callback) {
        addCallback(Effects.Trigger.ROLLBACK, only(Outcome.ABORT, callback));
    }

    /**
     * Tells a callback the outcome of the current run, whatever its local transactions do. If this process gives up
     * learning it, that is {@link Outcome#UNDECIDED}. Outside a run, it is {@link Outcome#COMMIT} immediately.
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

    /** Returns false if there is no transaction to wait for. */
    private static boolean addCallback(Effects.Trigger trigger, Consumer<Outcome> callback) {
        Request request = Context.currentRequest();
        if (request == null) {
            return FrameworkHooks.followLocalTransaction(callback);
        }
        request.addCallback(callback, trigger);
        return true;
    }

    /**
     * Adds a submitted branch to the caller's run, for a participant that takes payloads. A run has at most one payload
     * for each participant, and a serializable one has none.
     *
     * @param json a JSON text of at most 64 KiB
     * @throws IllegalArgumentException if it is not JSON, or the participant has a payload already
     */
    public static void addPayload(String participant, String json) {
        Request request = Context.currentRequest();
        if (request == null) {
            throw new ConcordatException.NoTransaction(
                    null, "a payload needs a transaction function; call addPayload in one, or use submit");
        }
        request.addPayload(participant, Json.parse(json).toString());
    }

    /**
     * Declares that this handler's calls are independent, so that a run may call it more than once. Each call is then a
     * branch of its own: it does not see the writes of the others, waits for their locks, and can lose updates.
     * {@link Transaction#hold} has none of these risks. Call it before the first statement. Outside a run it
     * does nothing.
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
     * Runs work that takes no part: its calls have no header, and its statements commit by themselves.
     *
     * <p>The work cannot see the request's rows before the commit. Start a background job that needs them from {@link
     * #afterCommit}, or from a job queue in the database. Only the queue survives a crash.
     */
    public static <E extends Throwable> void outside(Action<E> work) throws E {
        Context.run(Context.OUTSIDE, work);
    }

    /** Like {@link #outside}, for work that returns a value. */
    public static <T, E extends Throwable> T callOutside(Work<T, E> work) throws E {
        return Context.call(Context.OUTSIDE, work);
    }

    /** Returns a task that takes part in this thread's run, wherever it runs. Wait for it before the request ends. */
    public static Runnable propagate(Runnable task) {
        Context context = Context.forTask(true);
        return () -> Context.run(context, task::run);
    }

    /** Like {@link #propagate(Runnable)}, for a task that returns a value. */
    public static <T> Callable<T> propagate(Callable<T> task) {
        Context context = Context.forTask(true);
        return () -> Context.call(context, task::call);
    }

    /**
     * Decorates a task of an executor. If this thread is in a run, the task's statements and calls fail instead of
     * committing alone, unless the task is {@link #propagate propagated} or {@link #outside outside}.
     */
    public static Runnable guard(Runnable task) {
        Context context = Context.forTask(false);
        return context == null ? task : () -> Context.run(context, task::run);
    }

    /** Configures a client. Null leaves an option unset. */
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
            nodes = urls.stream().map(Builder::parseNode).toList();
            return this;
        }

        private static URI parseNode(String url) {
            if (url.contains("?")) { // It may be secret, and errors name the node.
                throw new IllegalArgumentException(
                        "remove the query string from the URL of the node " + url.substring(0, url.indexOf('?')));
            }
            if (!url.strip().matches("https?://.+")) {
                throw new IllegalArgumentException(
                        "the URL of a node must start with https:// or http://: \"" + url + "\"");
            }
            return URI.create(url.strip().replaceFirst("/+$", ""));
        }

        /**
         * Sets a PEM file with the client's certificate, its CAs and its PKCS #8 key, or a directory with {@code
         * tls.crt}, {@code tls.key} and {@code ca.crt}. The client reads renewed files within 10 s, or after a request
         * to the cluster has failed.
         */
        public Builder credentials(Path path) {
            credentials = path;
            return this;
        }

        /** Sets a bearer token, instead of a certificate. */
        public Builder token(String value) {
            token = value == null || value.isBlank() ? null : value.strip();
            return this;
        }

        /** Sets a PEM file with the CAs to trust. The default is those of the credentials, or else the JVM's. */
        public Builder ca(Path path) {
            ca = path;
            return this;
        }

        /** Sets the keys that sign calls to services. Without one, a transaction can use only its own databases. */
        public Builder signingKeys(SigningKeys keys) {
            signingKeys = keys == null ? SigningKeys.parse(null) : keys;
            return this;
        }

        /** Sets where spans go. The default is {@link Tracing#detect}. */
        public Builder tracing(Tracing value) {
            tracing = Objects.requireNonNull(value, "tracing");
            return this;
        }

        public Concordat build() {
            if (token != null
                    && nodes.stream().anyMatch(node -> node.getScheme().equals("http"))) {
                throw new IllegalArgumentException("a token must not be sent over http://; use https://, or no token");
            }
            return new Concordat(new ClusterCoordinator(
                    new ClusterClient(nodes, credentials, ca, token, tracing), signingKeys.keys, tracing));
        }
    }
}
