package io.github.concordattx.internal.hold;

import io.github.concordattx.internal.support.Timers;
import io.github.concordattx.internal.wire.Failure;
import io.github.concordattx.internal.wire.ResponseHeader;
import io.github.concordattx.internal.wire.Terms;
import io.github.concordattx.internal.wire.Ticket;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import java.util.concurrent.Future;

/**
 * Keeps one run's branches open in a service between calls. Each call is a separate request that borrows the hold's
 * connections and returns them, so a handler's context and JDBC objects are valid only during its own call.
 *
 * <p>A service cannot know whether its response reached the caller. Each call is therefore recorded as a <em>step</em>
 * and answered with a <em>ticket</em>, a token that names that step. The next request presents the last ticket that the
 * caller received, and any later steps are rolled back (rule H3 in docs/design/libraries/hold.md).
 *
 * <p>For example, a caller creates an order and receives ticket 1. It then adds an item to the order, but the response
 * with ticket 2 is lost. The caller repeats the call with ticket 1, so the hold undoes the second step before the
 * handler runs again, and the item is added only once.
 *
 * <p>A hold serves one call at a time, from {@link #begin} or {@link #resume} until {@link #keep}. It ends when the
 * caller asks for the work to be prepared, or when it is <em>dropped</em>, that is, rolled back.
 */
public final class Hold {
    private static final int MAX_STEPS = 256;
    /** The interval between invocations of {@link #check}, in milliseconds. */
    private static final long CHECK_INTERVAL = 1000;

    /**
     * A completed call. {@code call} stores the callbacks that the handler registered and the holds that it began in
     * other services.
     */
    private record Step(Ticket ticket, HeldCall call) {}

    /** The registry of this service's holds. */
    final Holder owner;

    private final String run;
    private final long deadline;

    // The following fields are guarded by this object's monitor, which is never held while using a connection.
    private final List<Step> steps = new ArrayList<>();
    /** Every ticket that this hold has returned, including the tickets of steps that were later rolled back. */
    private final Set<Ticket> issued = new HashSet<>();
    /** The open branches, as the last completed call left them. */
    private List<HeldBranch> branches = List.of();
    /** The call being served, or null between calls. */
    private HeldCall active;
    /** Whether {@link #check} is pinging the connections. The next call must wait until it finishes. */
    private boolean checking;

    /** Whether the hold was dropped or is being prepared. Either way, it accepts no more calls. */
    private boolean ended;

    private Future<?> nextCheck;

    Hold(Holder owner, Terms terms) {
        this.owner = owner;
        run = terms.name();
        deadline = Timers.now() + terms.timeout();
    }

    /**
     * Returns the time until the hold expires, in milliseconds (at least 1). The deadline is fixed when the hold is
     * created.
     */
    public long timeLeft() {
        return Math.max(1, deadline - Timers.now());
    }

    /** Returns whether this hold issued the ticket. An expired hold never matches, even before the timer drops it. */
    synchronized boolean answersTo(Terms terms, Ticket ticket) {
        return Timers.now() < deadline && run.equals(terms.name()) && issued.contains(ticket);
    }

    /** Returns the number of completed steps, which is also the index of the current step. */
    synchronized int stepCount() {
        return steps.size();
    }

    /** Starts the first call. */
    public synchronized void begin(HeldCall call) {
        active = call;
        call.enter(this);
        scheduleCheck();
    }

    /**
     * Rolls the branches back to the step that the ticket names, and then hands them to the given call. Throws if the
     * hold is lost or the run has failed.
     */
    public void resume(HeldCall call, Ticket ticket) {
        List<HeldBranch> held;
        List<Step> discarded;
        int stepsToKeep;
        synchronized (this) {
            awaitIdle(call);
            active = call;
            call.enter(this);

            // Keep the steps up to and including the one that the ticket names. That step may already have been rolled
            // back by a request with an older ticket. If so, this call must fail, because it depends on that step's
            // work.
            stepsToKeep = steps.stream().map(Step::ticket).toList().indexOf(ticket) + 1;
            if (stepsToKeep == 0) {
                throw call.run.fail(Failure.lostHold(
                        "the previous call was undone, perhaps because a proxy repeated a request", null));
            }
            discarded = removeSteps(stepsToKeep);
            held = branches;
        }

        undoSideEffects(discarded);
        for (HeldBranch branch : held) {
            call.adopt(branch).rewind(stepsToKeep);
        }
        call.run.check();
    }

    /** Waits until neither another call nor the periodic check is using the connections. */
    private synchronized void awaitIdle(HeldCall call) {
        try {
            while (!ended && (active != null || checking)) {
                call.run.check();
                wait(call.run.timeLeft());
            }
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
            throw call.run.fail(Failure.lostHold("the request was interrupted", e));
        }

        if (ended) {
            throw call.run.fail(lost());
        }
    }

    /** Returns the failure for a request whose hold no longer exists. It is a conflict, so the run can be retried. */
    public static Failure lost() {
        return Failure.lostHold("the hold was ended by a rollback, a timeout or a broken connection", null);
    }

    /** Ends a call and records it as a step. Returns the step's ticket, or null if there is nothing to hold. */
    public Ticket keep(HeldCall call) {
        // Leave the branches idle for the next call. A branch that executed no statement returns its connection.
        List<HeldBranch> open =
                call.branches().stream().filter(HeldBranch::park).toList();

        Ticket ticket = null;
        synchronized (this) {
            // Guard against a race with drop(), which ends the hold before it marks the active request as failed. If
            // the request succeeded in between, it would return no ticket and the run would commit without its work.
            if (ended) {
                call.run.checkTimeoutOf(deadline);
                throw call.run.fail(lost());
            }
            if (steps.size() == MAX_STEPS) {
                throw call.run.refuse(
                        "transaction-too-large", "a transaction can call one service at most " + MAX_STEPS + " times");
            }

            // Even a service without open branches needs a hold if it began holds in other services, because it must
            // forward the caller's request to prepare.
            boolean hasSomethingToHold = !open.isEmpty()
                    || !steps.isEmpty()
                    || !call.sender.tickets.begun().isEmpty();
            if (hasSomethingToHold) {
                ticket = owner.newTicket();
                issued.add(ticket);
                steps.add(new Step(ticket, call));
            }
        }
        becomeIdle(open);
        return ticket;
    }

    /** Lets the next call proceed, or drops the hold if its first call left nothing to keep. */
    private void becomeIdle(List<HeldBranch> open) {
        boolean isEmpty;
        synchronized (this) {
            branches = open;
            active = null;
            isEmpty = steps.isEmpty();
            notifyAll();
        }

        if (isEmpty) {
            drop();
        }
    }

    /**
     * Transfers all steps to the request that will prepare them. After the transfer, dropping the hold no longer undoes
     * the steps, because only the cluster's decision may end a prepared branch.
     */
    public synchronized void passToPrepare(HeldCall call) {
        if (ended) {
            throw call.run.fail(lost());
        }

        // The preparing request takes over each step's callbacks, and the holds that the step began in other services.
        for (Step step : removeSteps(0)) {
            call.callbacks.inherit().accept(step.call.callbacks.take().get());
            call.sender.tickets.addBegun(step.call.sender.tickets.takeOpenHolds());
        }
        ended = true;
        active = null;
    }

    /** Rolls back any remaining work and frees the hold's resources. This method is thread-safe and idempotent. */
    public void drop() {
        undoSideEffects(rollBack());
        owner.remove(this);
    }

    /**
     * Rolls back the hold at its caller's request, and returns the response header.
     *
     * <p>The run may continue after the rollback, which creates a risk of lost updates. Suppose that the hold read a
     * balance at an isolation level that prevents lost updates. That protection ends with the rollback. If the run then
     * wrote a new balance, it could overwrite a concurrent update. The header therefore lists every database that the
     * hold read at such a level. If the run later writes to one of them, it fails.
     *
     * <p>The list covers both this hold and the holds that it began in other services. If the list may be incomplete,
     * the header reports the hold as lost, which fails the run.
     */
    public ResponseHeader dropAndReportReads() {
        // If a call is still running, it is aborted without reporting its reads, so the list would be incomplete.
        boolean wasIdle;
        synchronized (this) {
            wasIdle = !ended && active == null;
            ended = true;
        }

        List<Step> dropped = rollBack();
        dropped.forEach(step -> step.call.sender.dropHoldsAndLearnReads());
        undoSideEffects(dropped);
        owner.remove(this);

        List<String> reads = dropped.stream()
                .flatMap(step -> step.call.run.receipts.protectedReads().stream())
                .distinct()
                .toList();
        boolean areComplete =
                wasIdle && !dropped.isEmpty() && dropped.stream().allMatch(step -> step.call.run.failure() == null);
        return areComplete
                ? new ResponseHeader(ResponseHeader.NONE, reads, "", List.of(), false)
                : lost().header(reads);
    }

    /** Ends the hold, rolls back its branches in this service, and returns the discarded steps. */
    private List<Step> rollBack() {
        HeldCall running;
        List<HeldBranch> held;
        List<Step> discarded;
        synchronized (this) {
            ended = true;
            running = active;
            held = branches;
            discarded = removeSteps(0);
            if (nextCheck != null) {
                nextCheck.cancel(false);
            }
            notifyAll();
        }

        // Abort the call in progress. Check the deadline first, so that an expired hold is reported as a timeout.
        if (running != null) {
            running.run.checkTimeoutOf(deadline);
            running.run.fail(lost());
            running.branches().forEach(HeldBranch::rollback);
        }
        held.forEach(HeldBranch::rollback);
        return discarded;
    }

    /** Removes and returns the steps from index {@code first} onward. */
    private synchronized List<Step> removeSteps(int first) {
        List<Step> later = steps.subList(first, steps.size());
        List<Step> removed = List.copyOf(later);
        later.clear();
        return removed;
    }

    /**
     * Undoes the effects of discarded steps outside this service's databases. This method drops the holds that the
     * steps began in other services, and reports the rollback to the steps' callbacks.
     */
    private static void undoSideEffects(List<Step> discarded) {
        if (discarded.isEmpty()) {
            return;
        }

        List<RemoteHold> begun = discarded.stream()
                .flatMap(step -> step.call.sender.tickets.takeOpenHolds().stream())
                .toList();
        HeldCall first = discarded.get(0).call;
        RemoteHold.dropAll(first.sender, begun);
        first.callbacks
                .reportRollback()
                .accept(discarded.stream()
                        .flatMap(step -> step.call.callbacks.take().get().stream())
                        .toList());
    }

    private synchronized void scheduleCheck() {
        if (!ended) {
            nextCheck = Timers.after(Math.min(CHECK_INTERVAL, timeLeft()), this::check);
        }
    }

    /**
     * Drops the hold if it has expired or lost a connection.
     *
     * <p>A run can finish without ending its hold, for example if the ticket never reached the caller. The agent then
     * kills the hold's database session. This periodic check is the only way for the service to notice the dead
     * connection and free its slot in the pool.
     */
    private void check() {
        List<HeldBranch> idle;
        synchronized (this) {
            checking = active == null && !ended;
            idle = checking ? branches : List.of();
        }

        boolean isOver = Timers.now() >= deadline || !idle.stream().allMatch(HeldBranch::isAlive);
        if (isOver) {
            drop();
        }

        synchronized (this) {
            checking = false;
            notifyAll();
            scheduleCheck();
        }
    }
}
