package io.github.concordattx.internal.wire;

import io.github.concordattx.internal.support.Timers;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;

/**
 * Records a request's outgoing calls. The log is purely diagnostic, and never affects the outcome. This class is
 * thread-safe.
 *
 * <p>The calls appear in the rollback reports that the console displays. They also help to explain a
 * <em>second-call</em> failure, in which a run used one database in two separate database transactions. This failure
 * has three possible causes, each with its own remedy:
 *
 * <ul>
 *   <li>The application called the same service twice.
 *   <li>Two services share the database.
 *   <li>A proxy repeated a call.
 * </ul>
 *
 * <p>A service sees only the calls that it receives, so it is up to the sender to tell these cases apart. See rules L3
 * and L14 in docs/design/libraries.
 */
public final class CallLog {
    private static final String ONLY_HOLD = "Set the hold option on the caller's transaction (in Java, hold(true) or"
            + " @ConcordatTransaction(hold = true)), so that a service runs all its calls in one database transaction;"
            + " every service in the call chain must allow holds";
    private static final String REPEATED = "A client or proxy repeated a call that was already being served, as Dubbo"
            + " does by default. Give that call a longer timeout, or turn off its retries";

    private final List<Entry> entries = new ArrayList<>();

    /** One request to a service. */
    public static final class Entry {
        private final String host;
        private final long begun = Timers.now();
        private volatile int status;
        private volatile ResponseHeader header = ResponseHeader.MISSING;
        /** Null while the call is in progress. */
        private volatile Long ended;
        /** Whether the response needed a valid receipts header, and had none. */
        private volatile boolean lacksReceipt;

        private Entry(String host) {
            this.host = host;
        }

        public void noteResponse(int responseStatus, ResponseHeader responseHeader) {
            status = responseStatus;
            header = responseHeader;
            ServiceNames.note(host, responseHeader.service());
        }

        public void noteMissingReceipt() {
            lacksReceipt = true;
        }

        /** Tells a report whether the service itself or one downstream of it returned no receipt. */
        public Optional<String> receiptProblem() {
            if (lacksReceipt) {
                return Optional.of("MISSING");
            }
            boolean isDownstream = header.value().equals("failed missing-receipt");
            return isDownstream ? Optional.of("MISSING_DOWNSTREAM") : Optional.empty();
        }

        public void end() {
            ended = Timers.now();
        }

        /** Returns the name in the response, or else the host. Without a response, it prefers an earlier name. */
        public String service() {
            if (status == 0 || lostResponse()) {
                return ServiceNames.at(host);
            }
            return header.service().isEmpty() ? host : header.service();
        }

        /** Returns 0 if there is no response. */
        public int status() {
            return status;
        }

        public long millis() {
            return (hasEnded() ? ended : Timers.now()) - begun;
        }

        private boolean hasEnded() {
            return ended != null;
        }

        /**
         * Returns whether the response was lost. If so, the service may have done work without the sender's knowledge.
         */
        private boolean lostResponse() {
            boolean isUnanswered = status == 0 || status == 502 || status == 503 || status == 504;
            return hasEnded() && isUnanswered && header.equals(ResponseHeader.MISSING);
        }

        /**
         * Returns whether the call may have created a branch that the response does not mention. That is possible if
         * the service holds a branch open, or if it is not a <em>leaf</em>. A leaf is a service that made no calls and
         * used at most one pool.
         */
        private boolean mayHideBranch() {
            return !header.leaf() || !header.tickets().isEmpty();
        }

        /** Returns whether the response shows that the call wrote to or read from the participant. */
        private boolean hasUsed(String participant) {
            return header.value().contains(" " + participant + "=")
                    || header.reads().contains(participant);
        }
    }

    public synchronized Entry begin(String host) {
        Entry entry = new Entry(host);
        entries.add(entry);
        return entry;
    }

    /** Returns the calls in the order in which they began. */
    public synchronized List<Entry> all() {
        return List.copyOf(entries);
    }

    /** Returns a clause that names the service if one call used up most of the run's timeout, or else "". */
    String adviceAfterTimeout(long timeoutMillis) {
        return all().stream()
                .filter(call -> call.millis() > timeoutMillis / 2)
                .findFirst()
                .map(call -> "; most of that time was spent in a call to " + call.service()
                        + ", so check that service first")
                .orElse("");
    }

    /** Returns for how long at least one call was in progress. */
    public long millisInCalls() {
        long total = 0;
        long covered = Long.MIN_VALUE;
        for (Entry call : all()) {
            long ended = call.begun + call.millis();
            total += Math.max(ended - Math.max(covered, call.begun), 0);
            covered = Math.max(covered, ended);
        }
        return total;
    }

    /**
     * Returns advice for a second-call failure reported by a service, if the log reveals its cause.
     *
     * @param second the call that failed
     * @param participant the database that the run used twice
     * @param usedPool whether this request has also used a database itself
     */
    public Optional<String> adviceAfterSecondCall(Entry second, String participant, RunState run, boolean usedPool) {
        List<Entry> others = all().stream().filter(call -> !call.equals(second)).toList();

        // In the simplest case, another call's response names the same database.
        Optional<Entry> first =
                others.stream().filter(call -> call.hasUsed(participant)).findFirst();
        if (first.isPresent()) {
            // If the run asked for holds, keep the service's own advice, because only the service knows why the two
            // calls did not share a branch.
            return run.holding == Holding.NOT_ASKED
                    ? Optional.of(adviceForPair(first.get().header, second.header))
                    : Optional.empty();
        }

        // An earlier request to the same host went unanswered. It probably created the first branch, and the failed
        // call is a retry of it.
        if (others.stream().anyMatch(call -> call.host.equals(second.host) && call.lostResponse())) {
            return Optional.of(REPEATED);
        }

        // Otherwise, reason by elimination. That works only if no part of the run is hidden from this request.
        boolean seesWholeRun = run.role == RunState.Role.CALLER
                && second.header.leaf()
                && others.stream().allMatch(Entry::hasEnded);
        if (!seesWholeRun) {
            return Optional.empty();
        }

        // If nothing else could have used the database, the failed call must itself have been delivered twice.
        boolean mayShareDatabase = usedPool || others.stream().anyMatch(Entry::mayHideBranch);
        return Optional.of(mayShareDatabase ? Holding.ON.adviceForSecondCall() : REPEATED);
    }

    /**
     * Returns the remedy for a run that read from the participant in one database transaction and wrote to it in
     * another, which risks a lost update.
     */
    public String adviceAfterProtectedRead(String participant) {
        List<Entry> users =
                all().stream().filter(call -> call.hasUsed(participant)).toList();
        if (users.size() < 2) { // This request did the read or the write itself.
            return Holding.adviceForSameDatabase();
        }
        return adviceForPair(users.get(0).header, users.get(users.size() - 1).header);
    }

    /**
     * Returns advice for two calls that used one database. If the calls went to different services and neither service
     * made calls of its own, the cause is that the two services share the database. Otherwise, both calls may have
     * ended up at the same service, and a hold would help.
     */
    private static String adviceForPair(ResponseHeader first, ResponseHeader second) {
        if (first.leaf() && second.leaf() && !first.service().equals(second.service())) {
            return Holding.withIndependence("The services " + first.service() + " and " + second.service()
                    + " use the same database, and they cannot share a database transaction, even with a hold");
        }
        return ONLY_HOLD;
    }
}
