package io.github.concordattx.internal.hold;

import io.github.concordattx.Work;
import io.github.concordattx.internal.support.Timers;
import io.github.concordattx.internal.wire.Holding;
import io.github.concordattx.internal.wire.RunState;
import io.github.concordattx.internal.wire.Ticket;
import java.io.IOException;
import java.util.ArrayList;
import java.util.Collection;
import java.util.LinkedHashMap;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;

/**
 * Tracks the holds that a request knows about, and which of them it must end.
 *
 * <p>A service that keeps its branch open between calls returns a <em>ticket</em>, a token that identifies the hold and
 * its latest call. The next call may come from any other service in the run, so tickets travel in both directions: a
 * request sends the latest ticket of every service with each call, and passes new tickets back in its own response.
 *
 * <p>For example, the caller calls Orders, which calls Stock. Orders responds with the tickets of both services. If the
 * caller then calls Stock directly, Stock's ticket leads to the branch that is already open. Orders made the call that
 * began Stock's hold, so it remains responsible for asking Stock to prepare or roll back.
 */
public final class Tickets {
    /** Whether the request uses holds and, if not, why. */
    public final Holding holding;

    /** Held for the duration of each outgoing call; see {@link #inTurn}. */
    private final Semaphore callLock = new Semaphore(1, true);
    /** The newest known ticket of each service, by service name. */
    private final Map<String, Ticket> latest = new LinkedHashMap<>();
    /** The services whose tickets changed during this request. */
    private final Set<String> changed = new LinkedHashSet<>();
    /** The holds that this request's calls began, and that it must therefore end. */
    private final List<RemoteHold> begun = new ArrayList<>();

    private final boolean followsHeldCalls;

    /** Starts without tickets. */
    public Tickets(Holding holding) {
        this.holding = holding;
        followsHeldCalls = false;
    }

    /**
     * Starts with the tickets that arrived with a service's request. The service's own ticket is replaced with "busy"
     * to prevent a deadlock. Suppose that Orders calls Stock, and Stock calls back into Orders. The outer request has
     * locked the hold in Orders and is waiting for Stock, so "busy" tells the inner request not to wait for that hold.
     */
    public Tickets(List<Ticket> received, String service) {
        holding = Holding.ON;
        followsHeldCalls = received.stream().anyMatch(Ticket::namesStep);
        received.forEach(ticket -> latest.put(ticket.service(), ticket));
        latest.put(service, new Ticket(service, Ticket.BUSY));
    }

    /** Returns whether this request's calls ask services for holds. */
    public boolean areUsed() {
        return holding == Holding.ON;
    }

    /**
     * Returns whether the run already had holds when this request arrived. If so, the request may read uncommitted
     * writes from earlier calls. It must then bypass shared caches, which could expose that data to other transactions.
     */
    public boolean followsHeldCalls() {
        return followsHeldCalls;
    }

    /**
     * Runs calls one at a time if the run uses holds, because each call needs the previous call's tickets. See rule H2
     * in docs/design/libraries/hold.md.
     */
    public <T> T inTurn(RunState run, Work<T, IOException> call) throws IOException {
        if (!areUsed()) {
            return call.call();
        }

        try {
            while (!callLock.tryAcquire(run.timeLeft(), TimeUnit.MILLISECONDS)) {
                run.check();
            }
        } catch (InterruptedException e) {
            throw Timers.interruptedCall();
        }
        try {
            return call.call();
        } finally {
            callLock.release();
        }
    }

    public synchronized Map<String, Ticket> latest() {
        return new LinkedHashMap<>(latest);
    }

    /** Returns the tickets that this request must pass back in its own response. */
    public synchronized List<Ticket> changed() {
        return changed.stream().map(latest::get).toList();
    }

    /** Records the tickets from a response. */
    public synchronized void update(Collection<Ticket> returned) {
        for (Ticket ticket : returned) {
            latest.put(ticket.service(), ticket);
            changed.add(ticket.service());
        }
    }

    public synchronized void addBegun(List<RemoteHold> holds) {
        begun.addAll(holds);
    }

    synchronized List<RemoteHold> begun() {
        return List.copyOf(begun);
    }

    /** Removes the holds that this request began, and returns the ones that are not yet prepared. */
    synchronized List<RemoteHold> takeOpenHolds() {
        List<RemoteHold> open =
                begun.stream().filter(hold -> !isDone(hold.ticket().service())).toList();
        begun.clear();
        return open;
    }

    /** Returns whether the service has reported that it prepared its hold. */
    synchronized boolean isDone(String service) {
        return new Ticket(service, Ticket.DONE).equals(latest.get(service));
    }
}
