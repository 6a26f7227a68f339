package io.github.concordattx.internal.hold;

import io.github.concordattx.internal.branch.KnownPools;
import io.github.concordattx.internal.support.Timers;
import io.github.concordattx.internal.wire.Failure;
import io.github.concordattx.internal.wire.Names;
import io.github.concordattx.internal.wire.RunState;
import io.github.concordattx.internal.wire.Terms;
import io.github.concordattx.internal.wire.Ticket;
import java.util.Collections;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.Set;
import java.util.WeakHashMap;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Semaphore;
import javax.sql.DataSource;

/**
 * Tracks one service's holds in this process, and limits the threads and connections that they occupy. See rule H7 in
 * docs/design/libraries/hold.md.
 *
 * <p>A hold keeps a run's database transaction open between calls, along with its connection and row locks. Without
 * limits, holds could exhaust the connection pool. In addition, every server thread could end up waiting for a row that
 * a hold has locked. When no thread is free, the service answers "busy" and the sender tries again.
 */
public final class Holder {
    /** The default limit on held connections for a pool whose size is unlimited or unknown. */
    private static final int LIMIT_OF_UNBOUNDED_POOL = 8;

    /** Distinguishes this holder from other replicas of the service, and from other services with the same name. */
    public final String id = Names.random(16);
    /** The service's name, or null if it has none. */
    public final String name;

    private final Integer maxHolds;
    /** The number of requests that the server can handle concurrently. */
    private final int threads;

    private final Set<Hold> open = ConcurrentHashMap.newKeySet();
    /** One semaphore per pool. A branch needs a permit for as long as it holds one of the pool's connections. */
    private final Map<DataSource, Semaphore> permitsByPool = Collections.synchronizedMap(new WeakHashMap<>());
    /** The number of transactional requests in progress that do not use a hold. Each occupies a thread. */
    private int requestsWithoutHold;
    /** Whether a graceful shutdown has begun. If so, no new hold may be opened. */
    private boolean stopping;

    /** Creates a holder. If {@code maxHolds} is null, each pool's limit is derived from its size. */
    public Holder(String name, Integer maxHolds, int threads) {
        this.name = name;
        this.maxHolds = maxHolds;
        this.threads = threads;
    }

    /** Returns whether the configuration disables holds. */
    public boolean areTurnedOff() {
        return maxHolds != null && maxHolds == 0;
    }

    /** Returns the reason and the remedy if this service's configuration makes holds impossible. */
    public Optional<String> obstacle() {
        if (name == null) {
            return Optional.of("it has no name. Set spring.application.name, or without Spring, Service.Builder.name");
        }
        if (threads == 1) {
            return Optional.of("it has a single thread, which could wait for a lock that only the next call releases."
                    + " Raise the server's thread count, such as server.tomcat.threads.max");
        }
        return Optional.empty();
    }

    public static Failure cannotHold(String reason) {
        return Failure.rollbackOnly(
                "holds-not-supported", "this service cannot hold transactions open, because " + reason, null);
    }

    /** Creates the token that a caller presents to resume its hold. It identifies this replica and the call. */
    Ticket newTicket() {
        return new Ticket(name, id + "." + Names.random(16));
    }

    /** Returns the hold that issued the ticket, if that hold is still open in this process. */
    public Optional<Hold> find(Terms terms, Ticket ticket) {
        return open.stream().filter(hold -> hold.answersTo(terms, ticket)).findAny();
    }

    /**
     * Returns whether another request can be admitted. If every thread were waiting for a row locked by a hold, the
     * call that releases the lock could never run. Each hold therefore reserves a thread, and one more is kept free for
     * rejecting requests.
     */
    private boolean hasFreeThread() {
        return open.size() + requestsWithoutHold + 1 < threads;
    }

    /** Returns a new hold, or null if the service is stopping or has no free thread. */
    public synchronized Hold tryOpen(Terms terms) {
        if (stopping || !hasFreeThread()) {
            return null;
        }

        Hold hold = new Hold(this, terms);
        open.add(hold);
        return hold;
    }

    synchronized void remove(Hold hold) {
        open.remove(hold);
        notifyAll();
    }

    /** Admits a transactional request that has no hold here. Returns false if no thread is free. */
    public synchronized boolean tryEnterWithoutHold() {
        // While there are no holds, no thread needs to be reserved.
        boolean admitted = open.isEmpty() || hasFreeThread();
        if (admitted) {
            requestsWithoutHold++;
        }
        return admitted;
    }

    public synchronized void leaveWithoutHold() {
        requestsWithoutHold--;
    }

    /** Returns the semaphore that limits a pool's held branches, so that ordinary requests still get connections. */
    Semaphore placesIn(DataSource pool, RunState run) {
        return permitsByPool.computeIfAbsent(pool, _ -> {
            int size = KnownPools.size(pool);
            if (size == 1) {
                throw run.fail(cannotHold("its pool has only one connection. Raise the size of the pool, such as"
                        + " spring.datasource.hikari.maximum-pool-size"));
            }

            int byDefault = size == 0 ? LIMIT_OF_UNBOUNDED_POOL : (int) (3L * size / 4);
            return new Semaphore(Objects.requireNonNullElse(maxHolds, byDefault), true);
        });
    }

    public synchronized void setStopping(boolean on) {
        stopping = on;
    }

    /** Waits up to the given time for all holds to end. */
    public synchronized void awaitEnd(long millis) {
        long deadline = Timers.now() + millis;
        try {
            for (long left = millis; left > 0 && !open.isEmpty(); left = deadline - Timers.now()) {
                wait(left);
            }
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
        }
    }

    /** Rolls back all open holds. */
    public void dropAll() {
        open.forEach(Hold::drop);
    }
}
