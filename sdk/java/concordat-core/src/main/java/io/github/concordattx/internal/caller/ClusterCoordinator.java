package io.github.concordattx.internal.caller;

import io.github.concordattx.Outcome;
import io.github.concordattx.Result;
import io.github.concordattx.Tracing;
import io.github.concordattx.Work;
import io.github.concordattx.internal.cluster.ClusterClient;
import io.github.concordattx.internal.support.Json;
import io.github.concordattx.internal.support.Timers;
import io.github.concordattx.internal.wire.Keys;
import io.github.concordattx.internal.wire.Trace;
import io.github.concordattx.internal.wire.UnknownOutcomes;
import java.util.Collections;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.Map;

/**
 * Runs transactions against a real cluster, unlike {@link TestModeCoordinator}. Transaction functions go through
 * {@link Retry}, while transactions that consist only of payloads are sent to the cluster directly.
 */
public final class ClusterCoordinator implements Coordinator {
    private final ClusterClient cluster;
    private final Tracing tracing;
    private final Unreported unreported = new Unreported();
    private final Retry retry;

    public ClusterCoordinator(ClusterClient cluster, Keys keys, Tracing tracing) {
        this.cluster = cluster;
        retry = new Retry(cluster, keys, unreported);
        this.tracing = tracing;
    }

    /** Runs a transaction function, with all its retries, inside one tracing span. */
    @Override
    public <T, E extends Throwable> Result<T> call(Options options, Work<T, E> function) throws E {
        Report report = new Report(options.name(), unreported);
        Trace trace = Trace.start(tracing, "concordat.transaction", null);

        boolean committed = false;
        try {
            Result<T> result = trace.span().call(() -> {
                try {
                    return retry.run(options, function, report, trace);
                } finally {
                    // If the cluster has no record of a rollback, report it so that it appears in the console.
                    report.sendIfNews(cluster);
                }
            });
            committed = true;
            return result;
        } finally {
            report.endTrace(trace, committed);
        }
    }

    /** Submits a transaction that consists only of payloads, and returns each participant's result as JSON. */
    @Override
    public Result<Map<String, String>> submit(Options options, Map<String, String> payloads) {
        long deadline = Timers.now() + options.deadline();
        Limiter.Permit permit = retry.acquirePermit(Limiter.SUBMITTED, options, deadline, false);
        try {
            Result<Map<String, String>> result = submitOnce(options, payloads, deadline);
            permit.committed = true;
            return result;
        } finally {
            permit.exhausted = cluster.exhaustedSince(permit.grantedAt);
            permit.close();
        }
    }

    private Result<Map<String, String>> submitOnce(Options options, Map<String, String> payloads, long deadline) {
        ClusterClient.Status status = cluster.status(options.id(), deadline, false, options.outwaits());
        String id = options.idFor(status);

        Map<String, Object> body = Run.submission(id, options.id() != null, status, payloads);
        Map<String, Object> report = new HashMap<>(unreported.take());
        if (options.hasName()) {
            report.put("name", Report.shortName(options.name()));
        }
        if (!report.isEmpty()) {
            body.put("report", report);
        }

        ClusterClient.Tries tries = cluster.submit(status, body, deadline, false);
        ClusterClient.Reply reply = tries.last;

        // The client may have sent the request several times. If any of those requests went unanswered, the transaction
        // may have committed, whatever error the last one returned.
        if (reply.outcome() == Outcome.UNDECIDED && tries.unanswered) {
            throw UnknownOutcomes.unanswered(id, reply.toException(id));
        } else if (!tries.sent) {
            throw reply.toUnsent(id);
        } else if (reply.outcome() != Outcome.COMMIT || reply.heuristic()) {
            throw reply.toException(id);
        }

        Map<String, String> results = new LinkedHashMap<>();
        reply.body().at("/branches").elements().forEach(branch -> {
            Json result = branch.at(branch.at("/result").value() != null ? "/result" : "/result_base64");
            if (result.value() != null) {
                results.put(branch.at("/participant").text(), result.toString());
            }
        });
        return new Result<>(Collections.unmodifiableMap(results), id, Run.pending(reply), false);
    }

    @Override
    public Outcome get(String id) {
        ClusterClient.Reply reply = cluster.get(id, Timers.now() + Options.DEFAULT.deadline());
        if (reply.status() != 200 || reply.heuristic()) {
            throw reply.toException(id);
        }
        return reply.outcome();
    }
}
