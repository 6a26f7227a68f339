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
 * The open branches of one run in one service, between its calls. Each call is a request of its own, which takes
 * over the connections and gives them back. So a handler's context and JDBC objects end with its call.
 *
 * <p>A service cannot know whether its response has arrived. So each call is a step with its own ticket,
 * and the next request's ticket says up to which step the work counts (H3).
 */
public final class Hold {
    private static final int MAX_STEPS = 256;
    private static final long CHECK_INTERVAL = 1000;

    /** The call has the step's callbacks, and the holds that it began elsewhere. */
    private record Step(Ticket ticket, HeldCall call) {}

    final Holder owner;
    private final String run;
    private final long deadline;

    // Guarded by this. No method has the monitor while it uses a connection.
    private final List<Step> steps = new ArrayList<>();
    private final Set<Ticket> issued = new HashSet<>();
    private List<HeldBranch> branches = List.of();
    private HeldCall active;
    private boolean checking;
    private boolean ended;
    private Future<?> nextCheck;

    Hold(Holder owner, Terms terms) {
        this.owner = owner;
        run = terms.name();
        deadline = Timers.now() + terms.timeout();
    }

    /** Returns the time until the timeout of its first call, at least 1 ms. */
    public long timeLeft() {
        return Math.max(1, deadline - Timers.now());
    }

    /** After its timeout a hold is lost, even if the timer has not dropped it yet. */
    synchronized boolean answersTo(Terms terms, Ticket ticket) {
        return Timers.now() < deadline && run.equals(terms.name()) && issued.contains(ticket);
    }

    /** Returns the number of steps, which is also the index of the one that is running. */
    synchronized int stepCount() {
        return steps.size();
    }

    /** Starts the first call. */
    public synchronized void begin(HeldCall call) {
        active = call;
        call.enter(this);
        scheduleCheck();
    }

    /** Gives a later request the branches as they were at its ticket's step. Throws if the request has a failure then. */
    public void resume(HeldCall call, Ticket ticket) {
        List<HeldBranch> held;
        List<Step> forgotten;
        int counting;
        synchronized (this) {
            awaitTurn(call);
            active = call;
            call.enter(this);

            counting = steps.stream().map(Step::ticket).toList().indexOf(ticket) + 1;
            if (counting == 0) {
                throw call.run.fail(Failure.lostHold(
                        "the call that this one follows was undone, perhaps because a proxy repeated a request", null));
            }
            forgotten = removeSteps(counting);
            held = branches;
        }

        forget(forgotten);
        for (HeldBranch branch : held) {
            call.adopt(branch).rewind(counting);
        }
        call.run.check();
    }

    private synchronized void awaitTurn(HeldCall call) {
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

    public static Failure lost() {
        return Failure.lostHold("it has ended by a rollback, its timeout or a broken connection", null);
    }

    /** Ends a call, and makes it a step. Returns its ticket, or null if there is nothing to hold. */
    public Ticket keep(HeldCall call) {
        List<HeldBranch> open =
                call.branches().stream().filter(HeldBranch::park).toList();

        Ticket ticket = null;
        synchronized (this) {
            // The drop may not have failed the request yet. A success without a ticket would commit without its work.
            if (ended) {
                call.run.checkTimeoutOf(deadline);
                throw call.run.fail(lost());
            }
            if (steps.size() == MAX_STEPS) {
                throw call.run.refuse("a transaction can call one service at most " + MAX_STEPS + " times");
            }

            boolean hasSomethingToHold = !open.isEmpty()
                    || !steps.isEmpty()
                    || !call.sender.tickets.begun().isEmpty();
            if (hasSomethingToHold) {
                ticket = owner.newTicket();
                issued.add(ticket);
                steps.add(new Step(ticket, call));
            }
        }
        leave(open);
        return ticket;
    }

    private void leave(List<HeldBranch> open) {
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

    /** Makes a request responsible for all steps. From now on a drop undoes nothing: after the prepare, only the log may. */
    public synchronized void passToPrepare(HeldCall call) {
        if (ended) {
            throw call.run.fail(lost());
        }

        for (Step step : removeSteps(0)) {
            call.callbacks.inherit().accept(step.call.callbacks.take().get());
            call.sender.tickets.addBegun(step.call.sender.tickets.takeOpenHolds());
        }
        ended = true;
        active = null;
    }

    /** Rolls back whatever the hold still has, and frees its places. Any thread may call it, also repeatedly. */
    public void drop() {
        forget(rollBack());
        owner.remove(this);
    }

    /** Serves end=drop. Its run may go on, so the answer has the protected reads of this hold and those behind it. */
    public ResponseHeader dropAndReportReads() {
        // A call that is still running has the branches, and nothing asks them about their reads when it is cut off.
        boolean wasIdle;
        synchronized (this) {
            wasIdle = !ended && active == null;
            ended = true;
        }

        List<Step> dropped = rollBack();
        dropped.forEach(step -> step.call.sender.dropHoldsAndLearnReads());
        forget(dropped);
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

    /** Ends the hold and its own branches, and returns its steps. */
    private List<Step> rollBack() {
        HeldCall running;
        List<HeldBranch> held;
        List<Step> forgotten;
        synchronized (this) {
            ended = true;
            running = active;
            held = branches;
            forgotten = removeSteps(0);
            if (nextCheck != null) {
                nextCheck.cancel(false);
            }
            notifyAll();
        }

        if (running != null) {
            running.run.checkTimeoutOf(deadline);
            running.run.fail(lost());
            running.branches().forEach(HeldBranch::rollback);
        }
        held.forEach(HeldBranch::rollback);
        return forgotten;
    }

    private synchronized List<Step> removeSteps(int first) {
        List<Step> later = steps.subList(first, steps.size());
        List<Step> removed = List.copyOf(later);
        later.clear();
        return removed;
    }

    private static void forget(List<Step> forgotten) {
        if (forgotten.isEmpty()) {
            return;
        }

        List<RemoteHold> begun = forgotten.stream()
                .flatMap(step -> step.call.sender.tickets.takeOpenHolds().stream())
                .toList();
        HeldCall first = forgotten.get(0).call;
        RemoteHold.dropAll(first.sender, begun);
        first.callbacks
                .reportRollback()
                .accept(forgotten.stream()
                        .flatMap(step -> step.call.callbacks.take().get().stream())
                        .toList());
    }

    private synchronized void scheduleCheck() {
        if (!ended) {
            nextCheck = Timers.after(Math.min(CHECK_INTERVAL, timeLeft()), this::check);
        }
    }

    /** An agent ends the session of a hold that its caller has lost. Only this check then returns its place to the pool. */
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
