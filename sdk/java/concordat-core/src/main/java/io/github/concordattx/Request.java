package io.github.concordattx;

import java.lang.System.Logger.Level;
import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.Future;
import java.util.function.Consumer;
import java.util.stream.Stream;
import javax.sql.DataSource;

/**
 * The work of one handler, or of one run of a caller's function: its branches, calls and callbacks. Several threads
 * may work for it. No method holds the monitor while it waits for a branch.
 */
final class Request {
    static final System.Logger LOG = System.getLogger(Request.class.getPackageName());
    static final int MAX_RECEIPTS = 64;

    private static final long MIN_POOL_WAIT = 1000;

    enum Role {
        CALLER,
        SERVICE,
        /** A caller in {@link TestMode}. */
        TEST
    }

    final Role role;
    final Terms terms;
    final String id;
    final Effects effects = new Effects();
    final Tickets tickets;
    final Trace trace;

    private final Thread creator = Thread.currentThread();
    private final SigningKeys keys;
    private final long deadline;
    private final Future<?> timer;
    private final Map<DataSource, Branch> branches = new LinkedHashMap<>();
    private boolean usedDatabase;
    private int callsInProgress;
    private int statementsInProgress;
    /** Why the request must not succeed, or null. Unlike a failure, it lets the application fail in its own way. */
    private String obstacleToSuccess;

    /** Null while the run may commit. */
    volatile Failure failure;

    /** The hold of this service that the request is a call of, or null. */
    volatile Hold hold;

    /** A database or service could not take part. That is no failure of the run: only the report depends on it. */
    volatile boolean unavailable;

    /** Logs a remark about this request's route or transaction, unless it has been logged for that already. */
    volatile Consumer<String> warnings = remark -> {};

    volatile Isolation isolation;
    volatile boolean called;
    volatile boolean triedToPrepare;
    volatile boolean independent;
    volatile boolean timedOut;
    volatile boolean ended;

    Request(Role role, Terms terms, SigningKeys keys, Isolation isolation, Tickets tickets, Trace trace) {
        this.role = role;
        this.terms = terms;
        this.keys = keys;
        this.isolation = isolation;
        this.tickets = tickets;
        this.trace = trace;
        id = terms.id();
        deadline = Timers.now() + terms.timeout();
        timer = Timers.after(terms.timeout() + 1, this::expire);
    }

    /** Returns the time that is left, at least 1 ms. */
    long timeLeft() {
        return Math.max(1, deadline - Timers.now());
    }

    /** Returns whether this thread has run the request as a transaction function, and now goes on without it. */
    boolean hasReturnedToCaller() {
        return ended && role != Role.SERVICE && Thread.currentThread().equals(creator);
    }

    /** Frees the locks of a request that exceeds its timeout, even if its thread hangs. */
    private void expire() {
        checkTimeout();
        branches().forEach(Branch::rollback);
    }

    void checkTimeout() {
        checkTimeoutOf(deadline);
    }

    synchronized void checkTimeoutOf(long end) {
        if (failure == null && Timers.now() >= end) {
            timedOut = true;
            String advice = role == Role.SERVICE
                    ? "raise the caller's timeout, and the route's maxTimeout if that is lower"
                    : "raise the transaction's timeout (at most 60 s), and its deadline if that is sooner";
            refuse("exceeded its timeout of " + terms.timeout() + " ms; " + advice);
        }
    }

    /** Records a failure, and returns its exception. */
    synchronized ConcordatException fail(Failure next) {
        if (failure == null || next.kind().rank > failure.kind().rank) {
            failure = next;
        }
        return next.toException(id, null);
    }

    /** Adds to a failure where it happened, which a branch may learn only after its rollback. */
    synchronized void locate(Failure which, String participant) {
        if (which.equals(failure)) {
            failure = which.at(participant);
        }
    }

    void throwFailure() {
        if (failure != null) {
            throw failure.toException(id, null);
        }
    }

    /** Makes the run rollback-only, so that catching the returned exception cannot lead to a partial commit. */
    ConcordatException refuse(String message) {
        return fail(Failure.rollbackOnly(message, null));
    }

    /** Forbids the commit because of something that an earlier failure may have caused, and then keeps that one. */
    synchronized void failUnlessFailed(String message, Throwable cause) {
        if (failure == null) {
            fail(Failure.rollbackOnly(message, cause));
        }
    }

    synchronized void setRollbackOnly(String message) {
        checkOpen();
        failUnlessFailed(message, null);
    }

    /** The remark continues a sentence whose subject is the route or the transaction. */
    void warnOnce(String remark) {
        warnings.accept(remark);
    }

    synchronized void forbidSuccess(String message) {
        obstacleToSuccess = message;
    }

    /** Throws unless the request may do more work. */
    synchronized void check() {
        if (!ended) {
            checkTimeout();
        }
        throwFailure();
        checkOpen();
    }

    private void checkOpen() {
        if (ended) {
            throw new ConcordatException.NoTransaction(
                    id,
                    "the request has ended or its response has begun. Finish the work before that. Work for after the"
                            + " commit belongs in a job queue: see docs/guides/job-queues.md");
        }
    }

    synchronized Branch branch(ConcordatDataSource source) {
        check();
        usedDatabase = true;
        return branches.computeIfAbsent(source.pool, pool -> new Branch(this, source));
    }

    /** Adds a branch that an earlier call of the hold has begun. */
    synchronized Branch adopt(Branch branch) {
        branches.put(branch.source.pool, branch);
        return branch;
    }

    synchronized List<Branch> branches() {
        return List.copyOf(branches.values());
    }

    synchronized boolean hasWorked() {
        return called || usedDatabase;
    }

    /** Returns how long a new branch may wait for a connection. Only a run that holds something can be in a deadlock. */
    synchronized long poolWait() {
        boolean holdsNothing = role != Role.SERVICE && !called && branches.size() == 1;
        return holdsNothing ? Terms.MAX_TIMEOUT : connectionTimeout();
    }

    /** Returns how long it waits for a connection that others use, in ms: one of the pool, or that of a branch. */
    long connectionTimeout() {
        return Math.max(MIN_POOL_WAIT, terms.lockTimeout());
    }

    synchronized void beginStatement() {
        check();
        statementsInProgress++;
    }

    synchronized void endStatement() {
        statementsInProgress--;
        notifyAll();
    }

    synchronized void beginCall() {
        check();
        if (keys.keys.isEmpty()) {
            throw refuse("a call in a transaction must be signed; set " + SigningKeys.VARIABLE + " as in the services");
        }

        callsInProgress++;
        called = true;
    }

    SignedHeader sign(String method, List<Ticket> sent, SignedHeader.End end) {
        return SignedHeader.sign(method, terms.limit(timeLeft()), sent, end, keys.keys.get(0));
    }

    synchronized void endCall() {
        callsInProgress--;
    }

    synchronized void addPayload(String participant, String json) {
        checkOpen();
        if (role == Role.SERVICE) {
            throw new IllegalStateException("only the caller can add a payload, and this is a service");
        }
        effects.addPayload(participant, json);
    }

    synchronized void addCallback(Consumer<Outcome> callback, Effects.Trigger trigger) {
        checkOpen();
        effects.addCallback(callback, trigger);
    }

    synchronized void declareIndependent() {
        if (!independent && branches.values().stream().anyMatch(Branch::beganInThisRequest)) {
            throw new IllegalStateException("call Concordat.independentCalls() before the first statement");
        }
        independent = true;
    }

    /** A branch that has begun at a weaker level fails at its next statement. */
    synchronized void requireIsolation(Isolation level) {
        isolation = isolation.orStricter(level);
    }

    /** Waits for the statements that other threads have begun, and refuses further work. */
    synchronized void finishWork() {
        try {
            checkTimeout();
            while (statementsInProgress > 0 && failure == null) {
                wait(timeLeft());
                checkTimeout();
            }
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
            failUnlessFailed("interrupted while it waited for a statement of another thread", e);
        }
        ended = true;

        if (callsInProgress > 0) {
            failUnlessFailed(
                    "the request ended while one of its calls was in progress; wait for all calls. In Spring,"
                            + " a call also stays open if it fails before it is sent, or if its client has a request factory"
                            + " of your own. Turn off redirects in that client's factory, and add"
                            + " ConcordatInterceptor.forFactoryWithoutRedirects() as its last interceptor. A body that cannot"
                            + " be serialized always fails the run",
                    null);
        }
        if (effects.wouldCommitRolledBackWork()) {
            failUnlessFailed(
                    "a local transaction was rolled back, but a call or payload inside it would still commit."
                            + " Let the whole request fail, or make the call outside that local transaction",
                    null);
        }
        if (obstacleToSuccess != null) {
            failUnlessFailed(obstacleToSuccess, null);
        }
    }

    /**
     * Prepares the holds that the request has begun and its own branches, after {@link #finishWork}. If the request has
     * a failure then, the result is incomplete.
     *
     * @param watched the branch that must be prepared even if it only read, or null
     * @param early whether the application is still at work
     * @return the receipts of its own branches
     */
    List<Receipt> prepare(Branch watched, boolean early) {
        prepareHolds();

        List<Receipt> own = new ArrayList<>();
        for (Branch branch : branches()) {
            Receipt receipt = failure == null ? branch.prepare(branch.equals(watched), early) : null;
            if (receipt != null) {
                own.add(receipt);
            }
        }
        timer.cancel(false);

        try {
            checkReceipts(own);
        } catch (ConcordatException recorded) {
            LOG.log(Level.DEBUG, "the run cannot commit", recorded);
        }
        return own;
    }

    private void prepareHolds() {
        for (RemoteHold begun : tickets.begun()) {
            if (failure == null) {
                begun.prepare(this);
            }
        }

        // Services end the holds that they began. Only the caller can see that none was left out.
        if (role == Role.CALLER) {
            tickets.latest().keySet().forEach(this::requireDone);
        }
    }

    void requireDone(String service) {
        if (!tickets.isDone(service)) {
            failUnlessFailed(
                    "the service " + service + " has not prepared the transaction that it holds, so the commit would"
                            + " lose its work. Check that all services have different names",
                    null);
        }
    }

    /** Rolls back the holds that the request has begun in other services. */
    void dropHolds() {
        RemoteHold.dropAll(this, tickets.takeOpenHolds());
    }

    /** Like {@link #dropHolds}, in a run that goes on. If their protected reads stay unknown, the request has a failure. */
    void dropHoldsAndLearnReads() {
        tickets.takeOpenHolds().forEach(begun -> begun.dropAndLearnReads(this));
    }

    void checkTicketCount(int count) {
        if (count > Ticket.MAX_IN_RUN) {
            throw refuse("at most " + Ticket.MAX_IN_RUN + " services can hold one transaction");
        }
    }

    /** Throws unless the receipts of the request's calls and its own may commit together. */
    void checkReceipts(List<Receipt> own) {
        throwFailure();
        if (own.size() + effects.receipts().size() > MAX_RECEIPTS) {
            throw refuse("the run has more than " + MAX_RECEIPTS + " branches; merge some calls");
        }
        checkProtectedReads(own);
    }

    /**
     * One call reads a balance of 10, and the next writes 11. Without a hold these are two database transactions, so even
     * SERIALIZABLE would lose a concurrent update (L3).
     */
    void checkProtectedReads(List<Receipt> further) {
        List<String> reads = effects.protectedReads();
        Optional<String> readAndWritten = Stream.concat(effects.receipts().stream(), further.stream())
                .map(Receipt::participant)
                .filter(reads::contains)
                .findFirst();
        if (readAndWritten.isEmpty()) {
            return;
        }

        String problem = "one call has read there and another has written, in separate database transactions, so the"
                + " isolation level cannot prevent a lost update. ";
        if (tickets.areUsed()) {
            problem += "A failed call may have ended the hold of a service behind it; then run the whole transaction"
                    + " again, instead of going on after that call. ";
        }
        throw fail(Failure.secondCall(readAndWritten.get(), problem + tickets.holding.adviceForSecondCall()));
    }

    /** Refuses further work. */
    synchronized void end() {
        ended = true;
        timer.cancel(false);
    }

    /** Commits or rolls back a caller's own branches, and returns whether all are settled. */
    boolean settle(boolean commit) {
        return Timers.uninterrupted(() -> {
            boolean all = true;
            for (Branch branch : branches()) {
                all &= branch.settle(commit);
            }
            return all;
        });
    }

    /** Ends the request, rolls back what is not prepared, and returns all connections. It may be repeated. */
    void close() {
        end();
        branches().forEach(Branch::close);
    }

    /** Runs the callbacks, as local work. */
    void complete(Outcome outcome) {
        runCallbacks(effects.takeCallbacks(), outcome);
    }

    void runCallbacks(List<Consumer<Outcome>> callbacks, Outcome outcome) {
        for (Consumer<Outcome> callback : callbacks) {
            try {
                Context.run(Context.LOCAL, () -> callback.accept(outcome));
            } catch (Exception e) { // Kotlin throws checked exceptions from anywhere.
                LOG.log(Level.ERROR, "transaction " + id + ": a callback failed after the outcome " + outcome, e);
            }
        }
    }
}
