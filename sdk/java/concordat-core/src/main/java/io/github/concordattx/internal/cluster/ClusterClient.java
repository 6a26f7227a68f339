package io.github.concordattx.internal.cluster;

import io.github.concordattx.ConcordatException;
import io.github.concordattx.Outcome;
import io.github.concordattx.Tracing;
import io.github.concordattx.internal.support.ErrorNames;
import io.github.concordattx.internal.support.Json;
import io.github.concordattx.internal.support.Log;
import io.github.concordattx.internal.support.Timers;
import io.github.concordattx.internal.wire.UnknownOutcomes;
import java.io.IOException;
import java.lang.System.Logger.Level;
import java.net.ConnectException;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpRequest.BodyPublisher;
import java.net.http.HttpRequest.BodyPublishers;
import java.net.http.HttpResponse;
import java.net.http.HttpResponse.BodyHandlers;
import java.nio.ByteBuffer;
import java.nio.file.Path;
import java.security.GeneralSecurityException;
import java.security.cert.CertificateException;
import java.util.ArrayList;
import java.util.Collections;
import java.util.Comparator;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Flow;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.locks.ReentrantLock;
import javax.net.ssl.SSLContext;

/**
 * A client for the cluster's HTTP API. It discovers the leader and resends failed requests; each transmission of a
 * request is called a <em>try</em>. Durations are in milliseconds, and deadlines use the {@link Timers#now} clock.
 *
 * <p>The main requests are <em>Submit</em>, which asks the cluster to commit a run, and <em>Release</em>, which
 * abandons a run. A try that timed out may still take effect, so the client tracks what may have been delivered. The
 * caller needs this information to distinguish a definite rollback from an unknown outcome.
 */
public final class ClusterClient {
    private static final String SUBMIT = "/v1/transactions";
    private static final String RELEASE = ":release";
    /**
     * The maximum backoff between tries. The client gives up if the next backoff would end after the deadline, so a
     * request can fail early by as much as this amount.
     */
    public static final long MAX_PAUSE = 500;

    static final long STATUS_TIMEOUT = 1000;

    private static final long RELEASE_WAIT = 1000;
    private static final long RELEASE_TIMEOUT = 10_000;
    private static final long REPORT_TIMEOUT = 1000;
    /** How much longer to wait for the leader's status after another node has returned a usable one. */
    private static final long LEADER_WAIT = 100;

    /** How long a cached status is used before the nodes are queried again. */
    private static final long STATUS_LIFE = 10_000;

    private static final long TRY_TIMEOUT = 5000;
    private static final long MIN_TRY_TIMEOUT = 500;

    /**
     * The status reported by a node that knows the leader.
     *
     * @param node the node's position in the list of URLs
     * @param index a recent position in the cluster's log
     * @param idPrefix the prefix that this client's transaction ids must have, or ""
     * @param cluster the cluster's id and timeline. Requests carry it so that a different or restored cluster can
     *     recognize that they were not meant for it
     * @param term the Raft term
     * @param time when the status was requested
     */
    public record Status(int node, String index, String idPrefix, String cluster, String leader, long term, long time) {
        /** Parses a status reply. Returns null unless the node is the leader or can forward requests to it. */
        static Status of(int node, Reply reply, long time) {
            String clusterId = reply.text("/cluster_id");
            String leader = reply.text("/leader");
            String term = reply.text("/term");

            // A starting node does not know the cluster id until it applies its log, and our requests need that id.
            boolean starting = clusterId.isEmpty();
            boolean knowsLeader = !leader.isEmpty() || reply.isTrue("/ready");
            if (reply.status != 200 || starting || !knowsLeader) {
                return null;
            }
            return new Status(
                    node,
                    reply.text("/index"),
                    reply.text("/id_prefix"),
                    clusterId + "/" + reply.text("/timeline"),
                    leader,
                    term.isEmpty() ? 0 : Long.parseLong(term),
                    time);
        }

        /**
         * Returns the Concordat-Cluster header for a run that began with this status. The header names the cluster that
         * a request is meant for.
         *
         * <p>The value normally comes from {@code latest}, the most recent status, so that it names the new timeline
         * after a restore. If {@code latest} has a different cluster id, however, the original value is kept. An
         * unrelated cluster cannot know the run's outcome.
         */
        String clusterHeaderFor(Status latest) {
            String idAndSlash = cluster.substring(0, cluster.indexOf('/') + 1);
            return latest.cluster.startsWith(idAndSlash) ? latest.cluster : cluster;
        }
    }

    /** What an error tells the caller to do: send the same request again, retry the transaction, or give up. */
    public enum NextAction {
        RESEND,
        RETRY,
        FAIL
    }

    /** The result of one try, successful or not. The status is 0 if no usable response arrived. */
    public record Reply(int status, Json body, boolean sent, Throwable cause) {
        static Reply of(HttpResponse<String> response) {
            try {
                Json body = Json.parse(response.body());
                if (body.value() instanceof Map) {
                    return new Reply(response.statusCode(), body, true, null);
                }
            } catch (IllegalArgumentException e) {
                Log.LOG.log(Level.DEBUG, "a node or proxy responded without JSON", e);
            }
            String message = response.uri() + " responded with status " + response.statusCode() + " without JSON";
            return new Reply(response.statusCode() == 200 ? 0 : response.statusCode(), error(message), true, null);
        }

        static Reply of(URI node, Throwable e, boolean sent) {
            return new Reply(0, error("no response from " + node + ": " + e), sent, e);
        }

        private static Json error(String message) {
            return new Json(Map.of("code", "UNAVAILABLE", "message", message));
        }

        public String text(String pointer) {
            return body.at(pointer).text();
        }

        public boolean isTrue(String pointer) {
            return text(pointer).equals("true");
        }

        public Reply part(String pointer) {
            return new Reply(status, body.at(pointer), sent, cause);
        }

        String reason() {
            return text("/details/reason").isEmpty() ? text("/code") : text("/details/reason");
        }

        public Outcome outcome() {
            return switch (status == 200 ? text("/outcome") : "") {
                case "COMMIT" -> Outcome.COMMIT;
                case "ABORT" -> Outcome.ABORT;
                default -> Outcome.UNDECIDED;
            };
        }

        /** Returns whether a branch was settled outside Concordat, so that the data may not match the outcome. */
        public boolean heuristic() {
            return status == 200 && !Set.of("", "HEURISTIC_NONE").contains(text("/heuristic"));
        }

        /** Returns whether a node guarantees that the try had no effect. An error from a proxy never proves that. */
        boolean rejected() {
            return isTrue("/details/rejected");
        }

        public NextAction action() {
            return switch (text("/details/action")) {
                case "RESEND" -> NextAction.RESEND;
                case "RETRY" -> NextAction.RETRY;
                // An error without an action comes from the network or a proxy, not from a node.
                case "" -> Set.of(0, 429, 502, 503, 504).contains(status) ? NextAction.RESEND : NextAction.FAIL;
                default -> NextAction.FAIL;
            };
        }

        public ConcordatException toException(String id) {
            if (heuristic()) {
                return UnknownOutcomes.heuristic(id, text("/heuristic"));
            }
            return status == 200 && outcome() == Outcome.ABORT
                    ? new ConcordatException.Aborted(
                            id, text("/reason/code"), text("/reason/participant"), text("/reason/message"))
                    : new ConcordatException.ClusterError(id, reason(), messageWithAdvice(), cause);
        }

        private String messageWithAdvice() {
            String message = text("/message");
            return message != null && message.contains("got an unknown field")
                    ? message + ". This library is newer than the nodes: run the new 'concordat database setup',"
                            + " and upgrade the nodes first"
                    : message;
        }

        /** Returns the exception for a Submit of which no try was sent. */
        public ConcordatException toUnsent(String id) {
            String message = "the commit request reached no node, so this call committed nothing: " + text("/message");
            return new ConcordatException.ClusterError(id, reason(), message, cause);
        }

        /** Returns the exception for a Submit that the cluster has refused with the action RETRY. */
        public ConcordatException toConflict(String id) {
            return ErrorNames.named(
                    "cluster-error",
                    new ConcordatException.Conflict(
                            id, reason() + ": " + text("/message"), text("/details/participant"), null));
        }
    }

    /**
     * A request to the leader. The body is null for a GET. The trace headers are captured up front, because another
     * thread may send the request.
     */
    private record Message(String path, Json body, Map<String, String> traceHeaders) {}

    /** An HTTP client, and the credentials from which it was built. */
    private record Connector(Credentials credentials, HttpClient http) {}

    /** The combined result of all tries of a request. */
    public static final class Tries {
        public Reply last;
        /** Whether any try was sent. */
        public boolean sent;
        /** Whether any failed try may nevertheless have taken effect. */
        public boolean unanswered;
    }

    private final List<URI> nodes;
    private final Path credentialsPath;
    private final Path caPath;
    private final String token;
    private final Tracing tracing;
    /** Held during leader discovery, so that concurrent requests share one round of queries. */
    private final ReentrantLock search = new ReentrantLock();
    /** The number of Submits that are being resent after an unanswered try. New runs wait until it drops to zero. */
    private final AtomicInteger unansweredSubmits = new AtomicInteger();
    /** Interrupts tries that are stuck on a dead node or a former leader. */
    private final FailureDetector detector;

    private final OutageWatch outage = new OutageWatch(() -> find(null, Timers.now() + 2 * STATUS_TIMEOUT));
    /** The number of discoveries that have ended. */
    private final AtomicInteger discoveries = new AtomicInteger();
    /** Null until the first leader discovery, which precedes all other requests. */
    private volatile Connector connector;

    /** The cached status, or null if the last discovery found no leader or a try has failed since. */
    private volatile Status status;

    /** If every node failed during the last discovery, this is one of their errors. Otherwise, it is null. */
    private volatile Reply searchError;

    /** The node at which a try last failed, or -1. The next discovery avoids this node. */
    private volatile int failedNode = -1;

    /** When a node last answered OVERLOADED. */
    private volatile long overloadedAt = Long.MIN_VALUE;

    public ClusterClient(List<URI> nodes, Path credentialsPath, Path caPath, String token, Tracing tracing) {
        this.nodes = nodes;
        this.credentialsPath = credentialsPath;
        this.caPath = caPath;
        this.token = token;
        this.tracing = tracing;
        this.detector = new FailureDetector(this, nodes.size());
    }

    /**
     * Returns a recent status.
     *
     * <p>An unanswered Submit may mean that there is no leader. Every new run would then leave behind prepared
     * branches, which would hold their locks until a leader is elected. Therefore, if {@code beforeRun} is set, this
     * method first waits until the client has stopped resending unanswered Submits. It does not wait for Submits with
     * payloads; see {@link #submit} and rule L8 in docs/design/libraries.
     *
     * <p>Unless {@code outwait} is set, this method gives up when there is an outage; see {@link OutageWatch}.
     */
    public Status status(String id, long deadline, boolean beforeRun, boolean outwait) {
        if (nodes.isEmpty()) {
            throw new IllegalStateException(ErrorNames.message(
                    "client-not-configured",
                    "the client has no nodes: set CONCORDAT_HTTP_NODES to the URLs of their HTTP interfaces."
                            + " A test can use TestMode instead, or @ConcordatTestMode in Spring"));
        }
        for (long pause = 10; ; pause = nextPause(pause)) {
            if (!outwait) {
                outage.check(id);
            }
            boolean blocked = beforeRun && unansweredSubmits.get() > 0;
            Status found = blocked ? null : find(id, Math.max(deadline, Timers.now() + MIN_TRY_TIMEOUT));
            if (found != null) {
                return found;
            }
            Reply error = blocked ? null : searchError;
            if (error != null && (isFinal(error) || Timers.now() >= deadline)) {
                throw error.toException(id);
            } else if (Timers.now() >= deadline) {
                throw new ConcordatException.ClusterError(
                        id, "UNAVAILABLE", "no run was started, because no leader is responding", null);
            }
            Timers.sleep(Math.min(pause, deadline - Timers.now()));
        }
    }

    /** Returns whether the error is permanent, as with an invalid certificate, so that resending is pointless. */
    private static boolean isFinal(Reply error) {
        for (Throwable e = error.cause; e != null; e = e.getCause()) {
            if (e instanceof CertificateException) {
                return true;
            }
        }
        return error.action() != NextAction.RESEND;
    }

    /** Returns the cached status if it is recent, and otherwise queries the nodes, one thread at a time. */
    private Status find(String id, long deadline) {
        int discoveriesBefore = discoveries.get();
        Status known = status;
        if (known != null && Timers.now() - known.time < STATUS_LIFE) {
            return known;
        }
        try {
            if (!search.tryLock(deadline - Timers.now(), TimeUnit.MILLISECONDS)) {
                return null;
            }
            try {
                // Skip the discovery if another thread completed one while this thread waited for the lock.
                if (discoveries.get() == discoveriesBefore) {
                    status = askAll(id, Math.min(deadline, Timers.now() + STATUS_TIMEOUT));
                    discoveries.incrementAndGet();
                    noteDiscovery();
                }
                return status;
            } finally {
                search.unlock();
            }
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
            return null;
        }
    }

    private void noteDiscovery() {
        Reply error = searchError;
        if (status != null || (error != null && isFinal(error))) {
            outage.end();
        } else {
            outage.noteFailure(
                    error != null
                            ? error.text("/message")
                            : "no leader answered within 1 s: there is none, or this process is short of CPU time");
        }
    }

    /**
     * Queries all nodes concurrently. Returns the leader's status if possible, and chooses the node that just failed
     * only as a last resort.
     */
    @SuppressWarnings("FutureReturnValueIgnored")
    private Status askAll(String id, long deadline) throws InterruptedException {
        readCredentials(id); // Invalid credentials fail here, on the application's thread.

        long time = Timers.now();
        BlockingQueue<Map.Entry<Integer, Reply>> replies = new LinkedBlockingQueue<>();
        for (int i = 0; i < nodes.size(); i++) {
            int node = i;
            // Let the request outlive this discovery, so that a slow handshake can finish and the next discovery can
            // reuse the connection.
            Timers.after(0, () -> {
                Reply reply = askStatus(node, TRY_TIMEOUT);
                outage.noteStatus(Status.of(node, reply, time));
                replies.add(Map.entry(node, reply));
            });
        }

        long until = deadline;
        int avoided = failedNode;
        failedNode = -1;
        Status best = null;
        List<Reply> errors = new ArrayList<>();
        for (int i = 0; i < nodes.size(); i++) {
            Map.Entry<Integer, Reply> next = replies.poll(until - Timers.now(), TimeUnit.MILLISECONDS);
            Reply reply = next == null ? null : next.getValue();
            if (reply != null && reply.status != 200) {
                errors.add(reply);
            } else if (reply != null) {
                // Only the leader reports that it is ready. A follower can forward requests, so keep one as a fallback.
                Status found = Status.of(next.getKey(), reply, time);
                if (found != null && reply.isTrue("/ready") && found.node != avoided) {
                    return found;
                } else if (found != null && (best == null || best.node == avoided)) {
                    best = found;
                    until = Math.min(until, Timers.now() + LEADER_WAIT); // A node that hangs must not delay every run.
                }
            }
        }
        // Report a permanent error only if every node returned one.
        searchError = errors.size() < nodes.size()
                ? null
                : Collections.min(errors, Comparator.comparing(ClusterClient::isFinal));
        return best != null ? best : outage.lateStatus();
    }

    Reply askStatus(int node, long timeout) {
        Reply reply = send(node, request(node, "/v1/cluster", STATUS_TIMEOUT), null, timeout, new Timers.Alarm());

        // A gRPC server accepts the connection, and then closes it or responds in HTTP/2.
        boolean hungUp =
                reply.cause instanceof IOException && !(reply.cause instanceof ConnectException) && !isFinal(reply);
        if (!hungUp) {
            return reply;
        }

        String message = nodes.get(node) + " sent no HTTP response, so it may be a node's gRPC port; use the HTTP port,"
                + " which is 7201 by default: " + reply.cause;
        return new Reply(0, Reply.error(message), reply.sent, reply.cause);
    }

    /** Invalidates the cached status. Returns false if {@code old} has already been replaced or invalidated. */
    boolean forget(Status old) {
        boolean current = old.equals(status);
        if (current) {
            failedNode = old.node;
            status = null;
        }
        return current;
    }

    /**
     * Forces later requests to open new connections. An HttpClient cannot close its idle connections, so it is
     * replaced.
     */
    void reconnect() {
        Connector last = connector;
        connector = new Connector(last.credentials, newHttpClient(last.http.sslContext()));
    }

    private static HttpClient newHttpClient(SSLContext tls) {
        // Response handling never blocks, so it can run inline instead of on another thread.
        return HttpClient.newBuilder()
                .version(HttpClient.Version.HTTP_1_1)
                .executor(Runnable::run)
                .sslContext(tls)
                .build();
    }

    /**
     * Reloads the credentials, and replaces the HTTP client if they changed. If the files are unreadable, the existing
     * client is kept.
     *
     * <p>Only leader discovery calls this method. This is sufficient, because discovery runs whenever the status is
     * older than {@link #STATUS_LIFE}. It also runs after a try fails, for example because a certificate has expired.
     */
    private void readCredentials(String id) {
        Connector last = connector;
        try {
            Credentials read = Credentials.read(credentialsPath, caPath);
            if (last == null || !read.equals(last.credentials)) {
                connector = new Connector(read, newHttpClient(read.toContext()));
            }
        } catch (IOException | GeneralSecurityException | IllegalArgumentException e) {
            String message = "cannot use the credentials or the CAs: " + e;
            if (last == null) {
                throw new ConcordatException.ClusterError(id, "UNAUTHENTICATED", message, e);
            }
            Log.LOG.log(Level.WARNING, message + " [credentials]");
        }
    }

    private HttpRequest.Builder request(int node, String path, long timeout) {
        HttpRequest.Builder request = HttpRequest.newBuilder(URI.create(nodes.get(node) + path))
                .header("Request-Timeout", timeout * 9 / 10 + "ms");
        return token == null ? request : request.header("Authorization", "Bearer " + token);
    }

    private Message message(String path, Map<String, Object> body) {
        return new Message(path, body == null ? null : new Json(body), tracing.headers());
    }

    public Reply get(String id, long deadline) {
        return call(status(id, deadline, false, true), message(SUBMIT + "/" + id, null), deadline, false).last;
    }

    /** Asks whether a transaction id is still unused, and throws a ClusterError if there is no answer. */
    public Reply check(String id, String run, long deadline, boolean outwait) {
        Status start = status(id, deadline, false, outwait);
        Runnable beforeResend = outwait ? () -> {} : () -> outage.check(id);
        Reply reply = call(
                        start, message(SUBMIT + "/" + id + ":check", Map.of("run", run)), deadline, false, beforeResend)
                .last;
        if (reply.status != 200) {
            throw reply.toException(id);
        }
        return reply;
    }

    /**
     * Sends a Submit.
     *
     * <p>If a try gets no answer, the cluster may have no leader. Set {@code blocksRuns} to make new runs wait until
     * the client stops resending the Submit (L8). Pass false for a Submit with payloads, which can go unanswered simply
     * because a participant is slow.
     */
    public Tries submit(Status start, Map<String, Object> body, long deadline, boolean blocksRuns) {
        Message message = message(SUBMIT, body);

        // A node closes the connection of a very large request, which would leave the outcome unknown.
        Optional<String> problem = PayloadLimits.problem(message.body.at("/branches"));
        if (problem.isPresent()) {
            Map<String, String> details = Map.of("reason", "INVALID_ARGUMENT", "action", "FAIL");
            Tries none = new Tries();
            none.last = new Reply(400, new Json(Map.of("message", problem.get(), "details", details)), false, null);
            return none;
        }
        return call(start, message, deadline, blocksRuns);
    }

    /**
     * Asks the cluster to abandon a run, even if this thread is interrupted. This method waits for 1 s, or
     * for {@code patience} if that is longer and the thread is not interrupted. After that, the request continues in
     * the background, so that the run's locks can still be freed. If the request never succeeds, the agents roll back
     * the branches when the run times out.
     */
    @SuppressWarnings("FutureReturnValueIgnored")
    public Optional<Reply> release(Status start, String id, Map<String, Object> body, long patience) {
        Message message = message(SUBMIT + "/" + id + RELEASE, body);
        long deadline = Timers.now() + RELEASE_TIMEOUT;

        CompletableFuture<Optional<Reply>> reply = new CompletableFuture<>();
        Timers.after(0, () -> reply.complete(Optional.of(call(start, message, deadline, false).last)));
        if (patience > RELEASE_WAIT) {
            try {
                return reply.get(patience, TimeUnit.MILLISECONDS);
            } catch (InterruptedException e) {
                Thread.currentThread().interrupt();
            } catch (ExecutionException | TimeoutException e) {
                return Optional.empty();
            }
        }
        Timers.after(RELEASE_WAIT, () -> reply.complete(Optional.empty()));
        return reply.join();
    }

    /**
     * Sends a diagnostic report about a run. No outcome depends on it, so it is sent once and the response is ignored.
     */
    @SuppressWarnings("FutureReturnValueIgnored")
    public void report(Status start, String id, Map<String, Object> report, boolean wait) {
        Message message = message(SUBMIT + "/" + id + ":report", Map.of("report", report));
        Status target = Objects.requireNonNullElse(status, start);
        Runnable send = () -> tryOnce(target.node, target.cluster, message, REPORT_TIMEOUT, new Timers.Alarm());
        if (wait) {
            send.run();
        } else {
            Timers.after(0, send);
        }
    }

    private Tries call(Status start, Message message, long deadline, boolean blocksRuns) {
        return call(start, message, deadline, blocksRuns, () -> {});
    }

    /** Sends a request repeatedly until it is answered, the deadline passes, or the thread is interrupted. */
    private Tries call(Status start, Message message, long deadline, boolean blocksRuns, Runnable beforeResend) {
        Tries tries = new Tries();
        Status target = Objects.requireNonNullElse(status, start);
        int node = target.node;
        String cluster = start.clusterHeaderFor(target);

        try {
            for (long pause = 10; ; pause = nextPause(pause)) {
                // A Release runs in the background, so its tries need not be shortened to meet the deadline.
                long left = message.path.endsWith(RELEASE) ? TRY_TIMEOUT : deadline - Timers.now();
                long timeout = Math.max(MIN_TRY_TIMEOUT, Math.min(TRY_TIMEOUT, left));
                Reply reply;
                try (FailureDetector.Watch watch = detector.watch(node, target)) {
                    reply = tryOnce(node, cluster, message, timeout, watch.alarm);
                }
                tries.last = reply;
                tries.sent |= reply.sent;

                boolean undecided =
                        message.path.equals(SUBMIT) && reply.status == 200 && reply.outcome() == Outcome.UNDECIDED;
                if (reply.status == 200 && !undecided) {
                    detector.succeeded();
                    return tries;
                }

                // This try may still commit even if a later one is rejected, so the unanswered flag is never reset.
                boolean mayHaveEffect = reply.sent && !reply.rejected();
                if (mayHaveEffect && !tries.unanswered) {
                    tries.unanswered = true;
                    unansweredSubmits.addAndGet(blocksRuns ? 1 : 0);
                }

                boolean leaderMayHaveChanged = !reply.rejected() || reply.action() != NextAction.FAIL;
                if (reply.reason().equals("OVERLOADED")) { // A discovery or a quick resend would add to the load.
                    overloadedAt = Timers.now();
                    pause = MAX_PAUSE;
                } else if (leaderMayHaveChanged) {
                    forget(target);
                }

                boolean worthResending = undecided || reply.action() == NextAction.RESEND;
                if (!worthResending || Timers.now() + pause >= deadline) {
                    return tries;
                }

                Timers.sleep(pause);
                Status found = find(null, deadline);
                beforeResend.run();
                node = found != null ? found.node : (node + 1) % nodes.size();
                target = Objects.requireNonNullElse(found, target);
                if (!tries.unanswered) { // After an unanswered try, stay with the cluster that may have executed it.
                    cluster = start.clusterHeaderFor(target);
                }
            }
        } catch (CancellationException e) {
            return tries;
        } finally {
            unansweredSubmits.addAndGet(blocksRuns && tries.unanswered ? -1 : 0);
        }
    }

    /** Describes the exhaustion if the cluster has answered any request with OVERLOADED since a time, or returns null. */
    public String exhaustedSince(long time) {
        return overloadedAt >= time ? "the cluster reached one of its quotas" : null;
    }

    private Reply tryOnce(int node, String cluster, Message message, long timeout, Timers.Alarm alarm) {
        HttpRequest.Builder request = request(node, message.path, timeout).header("Concordat-Cluster", cluster);
        message.traceHeaders.forEach(request::header);
        return send(node, request, message.body, timeout, alarm);
    }

    private Reply send(int node, HttpRequest.Builder request, Json body, long timeout, Timers.Alarm alarm) {
        HttpClient http = connector.http;
        Body publisher = new Body(BodyPublishers.ofString(Objects.toString(body, "")), new AtomicBoolean());
        if (body != null) {
            request.header("Content-Type", "application/json").POST(publisher);
        }
        // Use our own timer, because HttpRequest's timeout does not cover reading the response body.
        try {
            return Reply.of(Timers.within(timeout, alarm, () -> http.send(request.build(), BodyHandlers.ofString())));
        } catch (Exception e) {
            if (e instanceof InterruptedException) {
                Thread.currentThread().interrupt();
            }
            return Reply.of(nodes.get(node), e, !publisher.withdraw());
        }
    }

    /**
     * A request body that records whether the HTTP client started to send it. An exception alone does not show whether
     * a request was sent, so after an error the library calls {@code withdraw}. If that returns true, the body was not
     * sent and never will be.
     */
    private record Body(BodyPublisher bytes, AtomicBoolean taken) implements BodyPublisher {
        boolean withdraw() {
            return !taken.getAndSet(true);
        }

        @Override
        public long contentLength() {
            return bytes.contentLength();
        }

        @Override
        public void subscribe(Flow.Subscriber<? super ByteBuffer> subscriber) {
            (withdraw() ? bytes : BodyPublishers.noBody()).subscribe(subscriber);
        }
    }

    /** Returns the next backoff. It grows slowly, so that callers resume soon after a leader election ends. */
    public static long nextPause(long millis) {
        return Math.min(millis + millis / 4, MAX_PAUSE);
    }
}
