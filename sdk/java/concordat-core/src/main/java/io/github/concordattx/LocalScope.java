package io.github.concordattx;

/**
 * The extent of a local transaction or savepoint inside a run. A wrapped data source tracks its own. The adapter of a
 * transaction manager needs this class, because such a transaction may begin long before it takes a connection.
 */
public final class LocalScope {
    private final Effects effects;
    private final int start;
    private final Thread thread = Thread.currentThread();

    LocalScope(Request request) {
        effects = request.effects;
        start = effects.position();
    }

    /** Begins a scope on this thread, or returns null outside a run. A scope that commits needs no further call. */
    public static LocalScope begin() {
        Request request = Context.currentRequest();
        return request == null ? null : new LocalScope(request);
    }

    /**
     * Reports a rollback. The {@link Concordat#afterCommit} callbacks of the scope are dropped, and those of
     * {@link Concordat#afterRollback} will run. If one of its calls has written, or it has added a payload, the request
     * can no longer succeed, because that work would still commit.
     */
    public void rolledBack() {
        effects.rollBack(start, thread);
    }
}
