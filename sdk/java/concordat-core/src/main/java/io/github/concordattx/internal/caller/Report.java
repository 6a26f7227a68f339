package io.github.concordattx.internal.caller;

import io.github.concordattx.ConcordatException;
import io.github.concordattx.internal.cluster.ClusterClient;
import io.github.concordattx.internal.request.Request;
import io.github.concordattx.internal.support.Timers;
import io.github.concordattx.internal.wire.CallLog;
import io.github.concordattx.internal.wire.Failure;
import io.github.concordattx.internal.wire.RunState;
import io.github.concordattx.internal.wire.Trace;
import io.github.concordattx.internal.wire.UnknownOutcomes;
import java.math.BigDecimal;
import java.util.HashMap;
import java.util.List;
import java.util.Map;

/**
 * Collects a transaction's summary for display in the console (rule L14 in docs/design/libraries). Without this report,
 * the cluster would know nothing about runs that roll back before asking to commit. Reports omit error messages, which
 * may contain application data.
 */
final class Report {
    private static final int MAX_NAME = 100;
    private static final int MAX_CALLS = 16;
    /** From this many milliseconds on, a commit request says where the time went. */
    private static final long SLOW = 1000;

    private final String name;
    private final Unreported unreported;
    private final long start = Timers.now();
    private long firstRunStart;
    private long lastRunStart;
    private int runs;
    /** The kind of the latest failure, such as DEADLOCK, or null. It is kept even if a retry commits. */
    private String failure;
    /** The participant in which that failure occurred, or "". */
    private String participant = "";
    /** The name of the library's error behind that failure, or "". */
    private String errorName = "";

    /** The latest run's id. Like {@code status} and {@code calls}, it is null before the first run. */
    private String id;

    private ClusterClient.Status status;
    private CallLog calls;
    /** Whether a separate report is needed, because the cluster has no record of the latest run's rollback. */
    private boolean mustReport;

    Report(String name, Unreported unreported) {
        this.name = shortName(name);
        this.unreported = unreported;
    }

    /** Truncates a long name at the front, because a qualified method name is most specific at its end. */
    static String shortName(String name) {
        int excess = name.codePointCount(0, name.length()) - MAX_NAME;
        return name.substring(name.offsetByCodePoints(0, Math.max(0, excess)));
    }

    void runBegins(String runId, ClusterClient.Status runStatus, CallLog runCalls) {
        lastRunStart = Timers.now();
        if (runs == 0) {
            firstRunStart = lastRunStart;
        }
        runs++;
        id = runId;
        status = runStatus;
        calls = runCalls;
        mustReport = false;
    }

    /** Records an exception thrown by the transaction function, or an interrupt or exception during the prepare. */
    void functionFailed(Request request, Throwable error) {
        boolean cancelled = Thread.currentThread().isInterrupted() || error instanceof InterruptedException;
        errorName = cancelled ? "cancelled" : Failure.nameOf(error);
        if (cancelled) {
            set("CANCELED", "", true);
        } else {
            setUnexplained(request.run, "APPLICATION_ERROR", "");
        }
    }

    /** Records a failure raised by the library or the cluster, and whether the cluster still needs to be told. */
    void runFailed(Request request, ConcordatException error) {
        errorName = error.errorName();
        if (error instanceof ConcordatException.Aborted aborted) {
            // The cluster decided to abort, so it already has a record of the transaction.
            set(
                    aborted.code().equals("CONFLICT") ? Failure.Kind.OTHER_CONFLICT.name() : failure,
                    aborted.participant(),
                    false);
        } else if (error instanceof ConcordatException.UnknownOutcome unknown
                && UnknownOutcomes.ONE_PHASE.equals(unknown.reason())) {
            // The one-phase commit may have succeeded, so it must not be reported as a rollback.
            set("UNAVAILABLE", "", false);
        } else if (request.run.hasTimedOut()) {
            set("RUN_TIMEOUT", "", true);
        } else if (request.run.failure() != null) {
            Failure recorded = request.run.failure();
            if (recorded.kind() == Failure.Kind.ROLLBACK_ONLY) {
                setUnexplained(request.run, recorded.kind().name(), recorded.participant());
            } else {
                set(recorded.kind().name(), recorded.participant(), true);
            }
        } else if (error instanceof ConcordatException.Conflict refused) {
            // The run itself recorded no failure, so this conflict is the cluster's refusal to commit it.
            set(Failure.Kind.OTHER_CONFLICT.name(), refused.participant(), true);
        } else {
            boolean mayCommit = error instanceof ConcordatException.UnknownOutcome;
            set("CLUSTER_ERROR", "", !mayCommit);
        }
    }

    /** Records that the transaction has succeeded without a Submit. */
    void countSuccess() {
        unreported.successes.add(name, 1);
    }

    /** Records APPLICATION_ERROR or ROLLBACK_ONLY, unless an outage or invalid SQL explains the failure. */
    private void setUnexplained(RunState run, String kind, String where) {
        RunState.InvalidSql invalidSql = run.invalidSql();
        if (run.wasUnavailable()) {
            set("UNAVAILABLE", where, true);
        } else if (invalidSql != null) {
            set("INVALID_SQL", invalidSql.participant, true);
        } else {
            set(kind, where, true);
        }
    }

    private void set(String kind, String where, boolean unknownToCluster) {
        failure = kind;
        participant = where;
        mustReport = unknownToCluster;
    }

    /** Returns the report for a commit request that is about to be sent. It takes the client's unreported counts. */
    Map<String, Object> toJson() {
        return Timers.now() - start >= SLOW ? toJsonWithCalls() : summary();
    }

    private Map<String, Object> summary() {
        String duration = formatDuration(Timers.now() - start);
        Map<String, Object> fields = new HashMap<>(Map.of("name", name, "duration", duration, "retries", runs - 1));
        if (failure != null) {
            fields.put("failure", failure);
            fields.put("participant", participant);
            if (!errorName.isEmpty()) {
                fields.put("error_name", errorName);
            }
        }
        fields.putAll(unreported.take());
        return fields;
    }

    /** Returns the report of a rollback or a slow transaction, which adds the most recent calls and the timing. */
    private Map<String, Object> toJsonWithCalls() {
        List<CallLog.Entry> all = calls.all();
        int omitted = Math.max(0, all.size() - MAX_CALLS);

        Map<String, Object> fields = summary();
        fields.put("calls", all.stream().skip(omitted).map(Report::describe).toList());
        fields.put("omitted_calls", omitted);
        fields.put(
                "timing",
                Map.of(
                        "waited", formatDuration(firstRunStart - start),
                        "last_run", formatDuration(Timers.now() - lastRunStart),
                        "in_calls", formatDuration(calls.millisInCalls())));
        return fields;
    }

    private static Map<String, Object> describe(CallLog.Entry call) {
        Map<String, Object> fields = new HashMap<>(
                Map.of("service", call.service(), "status", call.status(), "duration", formatDuration(call.millis())));
        call.receiptProblem().ifPresent(problem -> fields.put("receipt", problem));
        return fields;
    }

    private static String formatDuration(long millis) {
        return BigDecimal.valueOf(millis, 3).toPlainString() + "s";
    }

    /**
     * Sends the report if the final run rolled back without the cluster's knowledge. If the run committed, its commit
     * request has already delivered the report.
     */
    void sendIfNews(ClusterClient cluster) {
        if (mustReport) {
            // After a cancellation, send the report in the background instead of keeping the application waiting.
            boolean cancelled =
                    failure.equals("CANCELED") || Thread.currentThread().isInterrupted();
            cluster.report(status, id, toJsonWithCalls(), !cancelled);
        }
    }

    void endTrace(Trace trace, boolean committed) {
        trace.span().attribute("concordat.name", name);
        if (id != null) {
            trace.span().attribute("concordat.id", id);
            trace.span().attribute("concordat.retries", runs - 1);
        }
        trace.end(failure, !committed);
    }
}
