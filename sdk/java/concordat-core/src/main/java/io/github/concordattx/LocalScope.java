package io.github.concordattx;

import io.github.concordattx.internal.localtx.Scope;
import io.github.concordattx.internal.request.Context;
import io.github.concordattx.internal.request.Request;

/**
 * The extent of a local transaction or savepoint inside a run. A wrapped data source tracks its own. The adapter of a
 * transaction manager needs this class, because such a transaction may begin long before it takes a connection.
 *
 * <p><b>Unstable:</b> this is part of the API for adapters, which may change in any release before 1.0.
 */
public final class LocalScope {
    private final Scope scope;

    private LocalScope(Scope scope) {
        this.scope = scope;
    }

    /** Begins a scope on this thread, or returns null outside a run. A scope that commits needs no further call. */
    public static LocalScope begin() {
        Request request = Context.currentRequest();
        return request == null ? null : new LocalScope(request.effects.beginScope());
    }

    /**
     * Reports a rollback. The {@link Concordat#afterCommit} callbacks of the scope are dropped, and those of
     * {@link Concordat#afterRollback} will run. If one of its calls has written, or it has added a payload, the request
     * can no longer succeed, because that work would still commit.
     */
    public void rolledBack() {
        scope.rolledBack();
    }
}
