package io.github.concordattx.internal.caller;

import io.github.concordattx.ConcordatException;
import io.github.concordattx.Outcome;
import io.github.concordattx.Result;
import io.github.concordattx.Work;
import io.github.concordattx.internal.branch.OnePhase;
import io.github.concordattx.internal.cluster.ClusterClient;
import io.github.concordattx.internal.request.Request;
import io.github.concordattx.internal.support.ErrorNames;
import io.github.concordattx.internal.support.Json;
import io.github.concordattx.internal.support.Timers;
import io.github.concordattx.internal.wire.Failure;
import io.github.concordattx.internal.wire.Receipt;
import io.github.concordattx.internal.wire.Receipts;
import io.github.concordattx.internal.wire.UnknownOutcomes;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.CancellationException;
import java.util.stream.Stream;

/**
 * Executes a transaction function once, and then commits or rolls back its work.
 *
 * <p>The cluster's API has two requests that end a run. <em>Submit</em> passes the receipts of the prepared branches
 * and asks the cluster to commit. <em>Release</em> tells the cluster that the caller has given up, so that the branches
 * can be rolled back without waiting for their timeout. Once a Submit may have reached the cluster, the caller must not
 * roll back until the cluster confirms an abort. A successful one-phase commit needs neither request.
 *
 * <p>Labels such as L16 and H8 refer to the rules in docs/design/libraries.
 */
final class Run {
    /**
     * Signals that the run did not commit, or that its outcome is unknown. A dedicated type distinguishes this signal
     * from anything that the function itself throws.
     */
    @SuppressWarnings("serial")
    static final class Failed extends Exception {
        final ConcordatException exception;
        final boolean retryable;

        private Failed(ConcordatException exception, boolean retryable) {
            super(null, null, false, false);
            this.exception = exception;
            this.retryable = retryable;
        }
    }

    private final ClusterClient cluster;
    /** The cluster's status as fetched before the run began, including its leader and log position. */
    private final ClusterClient.Status status;

    private final Request request;
    private final Report report;
    /** The report in this run's Submit, or null before that. */
    private Map<String, Object> submittedReport;

    /** Whether the application supplied the transaction id, as an idempotency key. */
    private final boolean chosenId;

    private final boolean allowsOnePhase;
    private final long deadline;
    /** The receipts of the branches that the caller prepared in its own databases. */
    private List<Receipt> own = List.of();
    /**
     * The outcome to report to callbacks. It is ABORT until a commit is requested, and then UNDECIDED until the answer
     * is known.
     */
    private Outcome outcome = Outcome.ABORT;
    /** Whether the run is committing directly in its only database, without the cluster. */
    private boolean inOnePhase;

    /** Creates a run. The deadline applies to the whole transaction, including retries. */
    Run(
            ClusterClient cluster,
            ClusterClient.Status status,
            Request request,
            Report report,
            Options options,
            long deadline) {
        this.cluster = cluster;
        this.status = status;
        this.request = request;
        this.report = report;
        this.deadline = deadline;

        // An id chosen by the application rules out one-phase commit, because only the cluster's log can detect a
        // repeated id.
        chosenId = options.id() != null;
        allowsOnePhase = options.onePhaseCommit() && !chosenId;
    }

    <T, E extends Throwable> Result<T> execute(Work<T, E> function) throws E, Failed {
        try {
            return workAndEnd(function);
        } catch (RuntimeException | Error e) {
            if (outcome == Outcome.ABORT) {
                throw e;
            }

            // A driver or callback threw after the commit was requested, so the run may have committed.
            String id = request.run.id;
            throw new Failed(inOnePhase ? UnknownOutcomes.ofOnePhase(id, e) : UnknownOutcomes.unanswered(id, e), false);
        }
    }

    private <T, E extends Throwable> Result<T> workAndEnd(Work<T, E> function) throws E, Failed {
        try {
            T value = work(function);
            inOnePhase = allowsOnePhase && request.mayCommitInOnePhase();
            if (inOnePhase) {
                return new Result<>(value, request.run.id, List.of(), commitOnePhase());
            }

            prepare();
            return new Result<>(value, request.run.id, commit(), false);
        } finally {
            request.close();
            request.complete(outcome);
        }
    }

    /** Calls the transaction function, and rolls back if it throws. */
    private <T, E extends Throwable> T work(Work<T, E> function) throws E, Failed {
        T value;
        try {
            value = FrameworkHooks.call(request, function);
            checkInterrupt();
        } catch (Throwable e) {
            request.run.checkTimeout();
            giveUp();

            // The function may have wrapped a conflict in its own exception. Report the conflict, so that the
            // transaction is retried.
            if (request.run.failureOverrides(e)) {
                throw failed(e);
            }
            report.functionFailed(request, e);
            throw e;
        }

        request.finishWork();
        return value;
    }

    /** Prepares the services' holds and the caller's own branches, and rolls back if preparation fails. */
    private void prepare() throws Failed {
        try {
            own = request.prepare(null, false);
            checkInterrupt(); // This is the last moment at which the caller can roll back by itself.
        } catch (RuntimeException | Error e) {
            giveUp();
            report.functionFailed(request, e);
            throw e;
        }
        giveUpIfFailed();
    }

    private void checkInterrupt() {
        if (Thread.currentThread().isInterrupted()) {
            throw new CancellationException(
                    ErrorNames.message("cancelled", "transaction " + request.run.id + ": cancelled by an interrupt"));
        }
    }

    private void giveUpIfFailed() throws Failed {
        if (request.run.failure() != null) {
            giveUp();
            throw failed(null);
        }
    }

    /** Commits the only branch without the cluster (L16). Returns false if the branch was read-only. */
    private boolean commitOnePhase() throws Failed {
        outcome = Outcome.UNDECIDED;
        OnePhase.Outcome ofBranch = request.commitOnePhase();
        if (ofBranch.unknown() != null) {
            throw new Failed(UnknownOutcomes.ofOnePhase(request.run.id, ofBranch.unknown()), false);
        }

        // A timeout or another thread may have failed the run during the commit. Ignore that failure if the branch
        // committed.
        if (!ofBranch.committed()) {
            giveUpIfFailed();
        }
        outcome = Outcome.COMMIT;
        report.countSuccess();
        return ofBranch.committed();
    }

    /** Converts the run's recorded failure into an exception, and decides whether a retry may succeed. */
    private Failed failed(Throwable thrown) {
        Failure failure = request.run.failure();
        // SECOND_CALL means that a service found another branch of this run in its database. There are two likely
        // causes (L3):
        //
        //   - The application made two calls that use this database. A retry would fail in the same way.
        //   - A proxy delivered one call twice. A retry may succeed.
        //
        // In the first case, the response to the earlier call would normally have named the database. If no earlier
        // response named it, assume the second case.
        boolean repeatedCall = failure.kind() == Failure.Kind.SECOND_CALL
                && !request.run.receipts.protectedReads().contains(failure.participant())
                && request.run.receipts.all().stream()
                        .noneMatch(r -> r.participant().equals(failure.participant()));
        return new Failed(failure.toException(request.run.id, thrown), repeatedCall || failure.isConflict());
    }

    /** Rolls back a run whose Submit was never sent. */
    private void giveUp() {
        request.end();
        settle(false);
        request.sender.dropHolds();

        // An agent ends a lock wait by terminating the session, so only the cluster can say why a session was lost.
        Failure failure = request.run.failure();
        if (failure != null && failure.name().equals(Failure.CONNECTION_LOST)) {
            release()
                    .map(reply ->
                            failure.explainedBy(request.run.id, reply.text("/failure"), reply.text("/participant")))
                    .ifPresent(request.run::replaceFailure);
            return;
        }

        // If a response was lost, a branch may be prepared although its receipt never arrived. A Release lets the agent
        // roll back that branch and free its locks.
        boolean mayHaveLeftBranches = request.hasCalled() || request.branches.haveTriedToPrepare();
        if (mayHaveLeftBranches) {
            release();
        }
    }

    /** Commits or rolls back the caller's own branches, and returns whether all of them were settled. */
    private boolean settle(boolean commit) {
        outcome = commit ? Outcome.COMMIT : Outcome.ABORT;
        return request.branches.settle(commit);
    }

    /** Sends a Release, and returns the cluster's answer if that arrives in time. */
    private Optional<ClusterClient.Reply> release() {
        return release(0);
    }

    /** See {@link ClusterClient#release} for {@code patience}. */
    private Optional<ClusterClient.Reply> release(long patience) {
        List<String> receipts = texts(all());
        Map<String, Object> body = describeRun(receipts.subList(0, Math.min(receipts.size(), Receipts.MAX)));
        if (request.run.failure() != null
                && !request.run.failure().participant().isEmpty()) {
            body.put("participant", request.run.failure().participant());
        }
        return cluster.release(status, request.run.id, body, patience);
    }

    /** Returns the fields that identify the run in a Submit or Release. */
    private Map<String, Object> describeRun(List<String> receipts) {
        Map<String, Object> fields =
                new HashMap<>(Map.of("run", request.run.terms.run(), "since", status.index(), "receipts", receipts));
        if (request.sender.tickets.areUsed()) {
            // Ask the agents to roll back any holds that the caller cannot end itself. For example, if a service's
            // first response was lost, the caller never learned of that service's hold (H8).
            fields.put("held", true);
        }
        return fields;
    }

    /**
     * Returns whether the Submit must identify the run as well as the transaction. This is necessary in two cases.
     *
     * <p>The first is when the Submit has receipts, because receipts always belong to a specific run.
     *
     * <p>The second is when the application chose the transaction id. Two callers could then submit the same id with
     * the same payloads, and the cluster needs the run to tell them apart.
     */
    private boolean namesRun() {
        return chosenId || !all().isEmpty();
    }

    /** Returns the receipts from the called services, followed by the caller's own. */
    private List<Receipt> all() {
        return Stream.concat(request.run.receipts.all().stream(), own.stream()).toList();
    }

    /**
     * Asks the cluster to commit, applies its decision to the caller's branches, and returns the participants that have
     * not applied the commit yet.
     */
    private List<String> commit() throws Failed {
        boolean hasReceipts = !all().isEmpty();
        if (!hasReceipts && request.hasCalled()) {
            release(); // A failed call, even one made by a downstream service, may have left a branch behind.
        }

        // A run that only read has nothing for the cluster to decide.
        if (!hasReceipts && request.effects.payloads().isEmpty()) {
            outcome = Outcome.COMMIT;
            report.countSuccess();
            return List.of();
        }

        // From here on the run may commit at any moment, so only the cluster can tell this caller to roll back.
        outcome = Outcome.UNDECIDED;
        List<Receipt> toSettle =
                own.stream().filter(request.branches::maySettle).toList();
        List<Receipt> leftToAgents =
                all().stream().filter(receipt -> !toSettle.contains(receipt)).toList();
        ClusterClient.Tries tries = submit(leftToAgents, toSettle, deadline);
        ClusterClient.Reply reply = tries.last;

        // A branch was lost or settled by hand. The decision stands, but the data may not match it.
        if (reply.heuristic()) {
            if (reply.outcome() != Outcome.UNDECIDED) {
                settle(reply.outcome() == Outcome.COMMIT);
            }
            throw unknown(reply);
        }
        if (reply.outcome() == Outcome.COMMIT) {
            // If the caller cannot commit one of its own branches, wait for the database's agent to do it.
            return settle(true) ? pending(reply) : awaitAll();
        }

        ConcordatException error = reply.toException(request.run.id);
        if (reply.outcome() == Outcome.ABORT) {
            settle(false);

            // An ABORT decision is final for its id, so a retry needs a new id. That rules out a retry if the
            // application chose the id.
            boolean retryable = !chosenId && reply.text("/reason/code").equals("CONFLICT");
            throw new Failed(error, retryable);
        }

        // No request left this process, so the run cannot commit and it is safe to roll back.
        if (!tries.sent) {
            giveUp();
            throw new Failed(reply.toUnsent(request.run.id), false);
        }

        return resolveError(tries, error);
    }

    /**
     * Determines the outcome after a Submit returned an error. The error does not rule out a commit, because a proxy
     * may have sent the Submit twice, and the other copy may have succeeded. Only the response to a Release is
     * conclusive.
     */
    private List<String> resolveError(ClusterClient.Tries tries, ConcordatException error) throws Failed {
        // After RETRY, there is a leader, and its answer can spare the application an unknown outcome. It is worth
        // waiting for, because a new leader first checks that its log is complete.
        boolean patient = tries.unanswered && tries.last.action() == ClusterClient.NextAction.RETRY;
        long patience = patient ? deadline - Timers.now() : 0;
        Outcome released = namesRun()
                ? release(patience).map(ClusterClient.Reply::outcome).orElse(Outcome.UNDECIDED)
                : Outcome.UNDECIDED;
        if (released == Outcome.COMMIT) {
            settle(true);
            return awaitAll();
        } else if (released == Outcome.ABORT) {
            settle(false);
        } else if (tries.unanswered) {
            throw new Failed(UnknownOutcomes.unanswered(request.run.id, error), false);
        }

        // The cluster rejected or aborted the run. If the Release confirmed the abort, the caller's branches were
        // rolled back above. Otherwise, they are left to the agents, and callbacks receive UNDECIDED. The cluster's
        // error says whether a new run may succeed.
        if (tries.last.action() != ClusterClient.NextAction.RETRY) {
            throw new Failed(error, false);
        }
        throw new Failed(tries.last.toConflict(request.run.id), true);
    }

    private Failed unknown(ClusterClient.Reply reply) {
        outcome = Outcome.UNDECIDED;
        return new Failed(reply.toException(request.run.id), false);
    }

    /**
     * Waits until the agents have committed every branch of a committed run, so that the caller can read its own writes
     * (L7). This method repeats the Submit, which is idempotent, but this time asks the agents to commit the caller's
     * branches too.
     *
     * @return the participants that may not have applied the commit yet
     */
    private List<String> awaitAll() throws Failed {
        ClusterClient.Reply reply = submit(all(), List.of(), Math.min(deadline, Timers.now() + 5000)).last;
        if (reply.heuristic()) {
            throw unknown(reply);
        }
        return reply.outcome() == Outcome.COMMIT
                ? pending(reply)
                : Stream.concat(all().stream().map(Receipt::participant), request.effects.payloads().keySet().stream())
                        .distinct()
                        .toList();
    }

    /**
     * Sends a Submit. The agents commit the branches in {@code receipts}, and the caller commits those in
     * {@code ownReceipts}.
     */
    private ClusterClient.Tries submit(List<Receipt> receipts, List<Receipt> ownReceipts, long until) {
        Map<String, Object> body = submission(request.run.id, chosenId, status, request.effects.payloads());
        if (namesRun()) {
            body.putAll(describeRun(texts(receipts)));
            body.put("own_receipts", texts(ownReceipts));
        }

        // The cluster ignores the report of a repeated Submit, so that must not take any newer counts.
        if (submittedReport == null) {
            submittedReport = report.toJson();
        }
        body.put("report", submittedReport);
        return cluster.submit(status, body, until, request.effects.payloads().isEmpty());
    }

    /**
     * Returns the fields that every Submit contains. The field {@code since} is a position in the cluster's log,
     * obtained before the transaction was first submitted. Because the cluster eventually forgets old transactions, it
     * needs this position to verify that an unknown id is new rather than forgotten.
     */
    static Map<String, Object> submission(
            String id, boolean chosen, ClusterClient.Status status, Map<String, String> payloads) {
        List<?> branches = payloads.entrySet().stream()
                .map(payload -> Map.of("participant", payload.getKey(), "payload", Json.parse(payload.getValue())))
                .toList();
        return new HashMap<>(Map.of(
                "id", id, "chosen_id", chosen, "since", status.index(), "wait", "COMPLETED", "branches", branches));
    }

    static List<String> pending(ClusterClient.Reply reply) {
        return reply.body().at("/pending").elements().map(Json::text).toList();
    }

    private static List<String> texts(List<Receipt> receipts) {
        return receipts.stream().map(Receipt::toString).toList();
    }
}
