package io.github.concordattx.internal.request;

import io.github.concordattx.ConcordatException;
import io.github.concordattx.Isolation;
import io.github.concordattx.Outcome;
import io.github.concordattx.internal.branch.Branch;
import io.github.concordattx.internal.branch.OnePhase;
import io.github.concordattx.internal.hold.HeldCall;
import io.github.concordattx.internal.hold.Hold;
import io.github.concordattx.internal.hold.Sender;
import io.github.concordattx.internal.hold.Tickets;
import io.github.concordattx.internal.localtx.CallBoundary;
import io.github.concordattx.internal.localtx.Handle;
import io.github.concordattx.internal.localtx.LocalBranch;
import io.github.concordattx.internal.localtx.Session;
import io.github.concordattx.internal.support.ErrorNames;
import io.github.concordattx.internal.support.Log;
import io.github.concordattx.internal.support.Timers;
import io.github.concordattx.internal.wire.CallLog;
import io.github.concordattx.internal.wire.Failure;
import io.github.concordattx.internal.wire.Keys;
import io.github.concordattx.internal.wire.Receipt;
import io.github.concordattx.internal.wire.Receipts;
import io.github.concordattx.internal.wire.RunState;
import io.github.concordattx.internal.wire.Terms;
import io.github.concordattx.internal.wire.Trace;
import java.lang.System.Logger.Level;
import java.sql.SQLException;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.Future;
import java.util.function.Consumer;
import java.util.stream.Stream;

/**
 * Tracks the work of one handler, or of one run of a transaction function: its branches, calls and callbacks.
 *
 * <p>Several threads may use a request. The request's state is guarded by the monitor of its {@link RunState}, so that
 * no work can begin after the run has failed or the request has ended. That monitor is never held while waiting for a
 * branch.
 *
 * <p>While the application's code runs, data sources and HTTP clients add their work to the request. If that code
 * succeeds, {@link #finishWork} stops further work and {@link #prepare} prepares the branches. {@link #close} then
 * returns the connections, and rolls back whatever was not prepared.
 */
public final class Request {
    /** Whether the process runs on AWS Lambda, which freezes all but its managed instances. */
    private static final boolean FREEZES_AFTER_RESPONSE =
            !System.getenv().getOrDefault("AWS_LAMBDA_FUNCTION_NAME", "").isEmpty()
                    && !"lambda-managed-instances".equals(System.getenv("AWS_LAMBDA_INITIALIZATION_TYPE"));

    /** The run's identity and remaining time, and its failure, if any. */
    public final RunState run;
    /** Signs outgoing calls, and tracks the holds that they begin in other services. */
    public final Sender sender;
    /** The calls, payloads and callbacks, none of which a database rollback can undo. */
    public final Effects effects = new Effects();

    public final Branches branches;
    /** A record of the outgoing calls, used only for reports and error messages. */
    public final CallLog calls;

    /** The context class loader of the thread that began the request, which may be null. */
    public final ClassLoader classLoader = Thread.currentThread().getContextClassLoader();
    /** Collects the branches and callbacks that a hold keeps after this request ends. Unused without a hold. */
    final HeldCall heldCall;

    /** In a serializable run, tracks whether the reads of all called services will be checked for conflicts. */
    final Confirmation confirmation;
    /** Tracks whether a called service has discarded a write by declining. */
    final Omission omission;

    private final Thread creator = Thread.currentThread();
    /** Rolls back the branches when the run times out. */
    private final Future<?> timer;

    private boolean usedDatabase;
    private int callsInProgress;
    private volatile boolean called;

    public Request(RunState.Role role, Terms terms, Keys keys, Isolation isolation, Tickets tickets, Trace trace) {
        run = new RunState(role, terms, tickets.holding);
        calls = run.calls;
        sender = new Sender(run, keys, tickets, trace);
        confirmation = new Confirmation(run);
        omission = new Omission(run);

        branches = new Branches(run, isolation, effects);
        heldCall = new HeldCall(
                sender,
                branches::add,
                new HeldCall.Callbacks(effects::takeCallbacks, this::inheritCallbacks, this::reportRollback));
        timer = Timers.after(terms.timeout() + 1, this::expire);
    }

    /** Returns the hold in this service that the request belongs to, or null. */
    public Hold hold() {
        return heldCall.hold();
    }

    /** Returns whether the request has ended and belongs to a transaction function that ran on this thread. */
    public boolean hasReturnedToCaller() {
        return run.hasEnded()
                && run.role != RunState.Role.SERVICE
                && Thread.currentThread().equals(creator);
    }

    /** Frees the locks of a request that exceeds its timeout, even if its thread hangs. */
    private void expire() {
        run.checkTimeout();
        branches.all().forEach(Branch::rollback);
    }

    /**
     * Attaches one of the application's JDBC connections to a branch. The request creates one branch for each pool that
     * it uses. The returned session executes the connection's statements in that branch.
     */
    public Session open(Handle handle) throws SQLException {
        LocalBranch local;
        synchronized (run) {
            run.check();
            usedDatabase = true;
            local = branches.find(handle.pool);
            if (local == null) {
                local = hold() == null
                        ? branches.add(handle.pool, CallBoundary.NONE)
                        : heldCall.begin(handle.pool).local;
            }
        }
        return local.open(handle, poolWait());
    }

    public boolean hasCalled() {
        return called;
    }

    /** Returns whether the request has used a wrapped pool or called a service. */
    boolean hasWorked() {
        synchronized (run) {
            return called || usedDatabase;
        }
    }

    /**
     * Returns whether the response may carry the {@code serializable} flag. The flag promises the caller that all of
     * the request's reads will be checked for conflicts; see {@link Confirmation}.
     *
     * <p>The check happens when a branch is prepared, so a rolled-back branch is never checked. A request that rolls
     * back can therefore set the flag only if it used no database and made no calls.
     *
     * @param keepsWork true if the request's branches are prepared or held, and false if they are rolled back
     */
    boolean confirmsLevel(boolean keepsWork) {
        synchronized (run) {
            // A service confirms its reads in its response, so the reads of a call in progress are still unconfirmed.
            return confirmation.coversCalls() && callsInProgress == 0 && (keepsWork || !hasWorked());
        }
    }

    /**
     * Returns how long a new branch may wait for a connection, in milliseconds. The wait is normally limited to
     * {@link RunState#connectionTimeout}, in case the run is deadlocked. A run that holds no resources yet cannot be
     * part of a deadlock, so its limit is {@link Terms#MAX_TIMEOUT} instead.
     */
    private long poolWait() {
        synchronized (run) {
            // A count of 1 means that the new branch is the only one. A service never gets the longer wait, because its
            // caller may hold locks.
            boolean holdsNothing = run.role != RunState.Role.SERVICE
                    && !called
                    && branches.all().size() == 1;
            return holdsNothing ? Terms.MAX_TIMEOUT : run.connectionTimeout();
        }
    }

    void beginCall() {
        synchronized (run) {
            run.check();
            sender.checkKey();
            callsInProgress++;
            called = true;
        }
    }

    void endCall() {
        synchronized (run) {
            callsInProgress--;
        }
    }

    public void addPayload(String participant, String json) {
        synchronized (run) {
            run.checkOpen();
            if (run.role == RunState.Role.SERVICE || run.survey != null) {
                throw new IllegalStateException(ErrorNames.message(
                        "wrong-context", run.noteRefusal("only the caller can add a payload, and this is a service")));
            }
            if (run.terms.serializable()) {
                throw run.fail(Failure.payloadInSerializable());
            }
            effects.addPayload(participant, json);
        }
    }

    public void addCallback(Consumer<Outcome> callback, Effects.Trigger trigger) {
        synchronized (run) {
            run.checkOpen();
            if (run.role == RunState.Role.SERVICE && FREEZES_AFTER_RESPONSE) {
                throw run.refuse(
                        "lambda-callback",
                        "a service's callback runs after the response, when AWS Lambda has frozen the process,"
                                + " so it could be lost. Enqueue a job in the database (see docs/guides/job-queues.md), or move"
                                + " the callback or the cache update to the caller");
            }
            effects.addCallback(callback, trigger);
        }
    }

    /**
     * Allows the request to use a database in which the run already has a branch. Call this method before the first
     * statement, because a second branch is otherwise rejected as soon as it begins.
     */
    public void declareIndependent() {
        synchronized (run) {
            if (run.terms.serializable()) {
                throw run.fail(Failure.independentInSerializable());
            }
            if (!branches.scope.isIndependent() && branches.all().stream().anyMatch(Branch::beganInThisRequest)) {
                throw new IllegalStateException(ErrorNames.message(
                        "wrong-context",
                        "the request has already used a database; call Concordat.independentCalls() before the first"
                                + " statement"));
            }
            branches.scope.declareIndependent();
        }
    }

    /**
     * Called when the application's code has succeeded. Waits for statements on other threads, refuses further work,
     * and fails the run if committing would not produce the result that the application expects.
     */
    public void finishWork() {
        synchronized (run) {
            run.endAfterStatements();

            if (callsInProgress > 0) {
                run.failUnlessFailed(
                        "call-in-progress",
                        "a call is still in progress; wait for all calls before you return. In Spring, a call also"
                                + " stays open if it fails before it is sent, or if its client has a custom request"
                                + " factory. Turn off redirects in that client's factory, and add"
                                + " ConcordatInterceptor.forFactoryWithoutRedirects() as its last interceptor. A body"
                                + " that cannot be serialized always fails the run",
                        null);
            }
            if (effects.wouldCommitRolledBackWork()) {
                run.failUnlessFailed(
                        "rollback-around-call",
                        "a local transaction or savepoint was rolled back, but a call or payload inside it"
                                + " would still commit. Let the whole request fail, or make the call outside that local"
                                + " transaction",
                        null);
            }

            // Some problems, such as a dirty read between local transactions, matter only if the request succeeds.
            run.failIfSuccessIsForbidden();
        }
    }

    /**
     * Asks downstream services to prepare the holds that this request began, and then prepares the request's own
     * branches. Call this after {@link #finishWork}.
     *
     * @param watched the branch that the service will poll to learn the outcome, or null. It is prepared even if
     *     it is read-only
     * @param early whether the handler is still running, for example because it flushed its response
     * @return the receipts of the request's own branches. The list may be incomplete if the run has failed
     */
    public List<Receipt> prepare(Branch watched, boolean early) {
        sender.prepareHolds();
        if (run.role == RunState.Role.SERVICE) { // A branch that MySQL has prepared would have to wait for the agent.
            checkSize(branches.begun().size());
        }

        List<Receipt> own = branches.prepare(watched, early);
        timer.cancel(false);
        // The lock timeout of a deferred trigger ends with the run, and an error handler may have hidden it.
        run.checkTimeout();

        try {
            checkReceipts(own);
        } catch (ConcordatException recorded) {
            Log.LOG.log(Level.DEBUG, "the run cannot commit", recorded);
        }
        return own;
    }

    /**
     * Returns whether all of the run's work is in a single local branch (rule L16 in docs/design/libraries). Call this
     * after {@link #finishWork}.
     */
    public boolean mayCommitInOnePhase() {
        // Only a prepared branch can be checked for serializability across databases.
        boolean needsValidation = run.terms.serializable();
        return !needsValidation
                && !called
                && effects.payloads().isEmpty()
                && branches.begun().size() == 1;
    }

    /**
     * Commits the branch without preparing it. Call this only if {@link #mayCommitInOnePhase} returns true. The
     * returned outcome takes precedence over any failure that the run records meanwhile. For example, a commit that
     * succeeds after the run's timeout is still a commit.
     */
    public OnePhase.Outcome commitOnePhase() {
        OnePhase.Outcome outcome = branches.commitOnePhase();
        timer.cancel(false);
        return outcome;
    }

    /** Throws unless the request's own branches can commit together with the branches of its calls. */
    void checkReceipts(List<Receipt> own) {
        checkSize(own.size());
        run.throwFailure();
        checkProtectedReads(own);
    }

    /** Fails the run if its own branches and those of its calls are too many. */
    private void checkSize(int own) {
        if (own + run.receipts.all().size() > Receipts.MAX) {
            run.failUnlessFailed(
                    "transaction-too-large",
                    "the request has more than " + Receipts.MAX + " branches; merge some calls",
                    null);
        }
    }

    /**
     * Fails the run if it read and wrote one database in separate branches. Suppose that one call reads a balance of 10
     * and the next writes 11. Without a hold, these are two database transactions, so an update made between them would
     * be lost even at SERIALIZABLE (L3).
     *
     * <p>Only <em>protected reads</em> count, meaning reads at an isolation level that promises to prevent lost
     * updates.
     *
     * @param further receipts to check in addition to those already recorded in the run
     */
    void checkProtectedReads(List<Receipt> further) {
        List<String> reads = run.receipts.protectedReads();
        Optional<String> readAndWritten = Stream.concat(run.receipts.all().stream(), further.stream())
                .map(Receipt::participant)
                .filter(reads::contains)
                .findFirst();
        if (readAndWritten.isEmpty()) {
            return;
        }

        String problem = "one call read from that database and another wrote to it, in separate database transactions,"
                + " so the isolation level cannot prevent a lost update. ";
        if (sender.tickets.areUsed()) {
            problem += "A failed call may have ended the hold of a downstream service, so run the whole transaction"
                    + " again instead of continuing after that call. ";
        }
        throw run.fail(Failure.secondCall(
                readAndWritten.get(), problem + calls.adviceAfterProtectedRead(readAndWritten.get())));
    }

    /** Refuses further work. */
    public void end() {
        synchronized (run) {
            run.end();
            timer.cancel(false);
        }
    }

    /** Ends the request, rolls back its unprepared branches, and returns all connections. This method is idempotent. */
    public void close() {
        end();
        branches.all().forEach(Branch::close);
    }

    /**
     * Takes over the callbacks that an earlier call in the hold registered.
     *
     * <p>Each callback was registered with a {@link Effects.Trigger}, which determines what happens to the callback if
     * its local transaction rolls back. {@link Effects#takeCallbacks} has already applied the earlier call's local
     * rollbacks, so the original triggers are no longer needed. All the callbacks can therefore be registered with
     * COMPLETION. Each one checks the run's outcome itself.
     */
    private void inheritCallbacks(List<Consumer<Outcome>> callbacks) {
        callbacks.forEach(code -> effects.addCallback(code, Effects.Trigger.COMPLETION));
    }

    /** Notifies callbacks, on another thread, that their work was rolled back. */
    void reportRollback(List<Consumer<Outcome>> callbacks) {
        OutcomeWatcher.reportRollback(this, callbacks);
    }

    /** Runs the callbacks, as outside work. */
    public void complete(Outcome outcome) {
        runCallbacks(effects.takeCallbacks(), outcome);
    }

    void runCallbacks(List<Consumer<Outcome>> callbacks, Outcome outcome) {
        for (Consumer<Outcome> callback : callbacks) {
            try {
                Context.run(Context.ENCLOSED, () -> callback.accept(outcome));
            } catch (Exception e) { // Kotlin code can throw checked exceptions without declaring them.
                Log.LOG.log(
                        Level.ERROR,
                        "transaction " + run.id + ": a callback failed after the outcome " + outcome
                                + " [callback-failed]",
                        e);
            }
        }
    }
}
