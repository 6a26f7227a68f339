package io.github.concordattx;

import io.github.concordattx.internal.localtx.RollbackScope;
import io.github.concordattx.internal.request.Context;
import io.github.concordattx.internal.request.Request;

/**
 * Tracks the calls and callbacks made within a local transaction or savepoint inside a run. A wrapped data source does
 * this automatically. Transaction manager adapters need this class because a managed transaction may begin long before
 * it acquires a connection.
 *
 * <p><b>Unstable:</b> this is part of the API for adapters, which may change in any release before 1.0.
 */
public final class LocalScope {
    private final RollbackScope scope;

    private LocalScope(RollbackScope scope) {
        this.scope = scope;
    }

    /** Begins a scope on this thread, or returns null outside a run. Only a rollback needs to be reported. */
    public static LocalScope begin() {
        Request request = Context.joinedRequest();
        return request == null ? null : new LocalScope(request.effects.beginScope());
    }

    /**
     * Reports that the scope rolled back. Its {@link Concordat#afterCommit} callbacks are discarded, and its
     * {@link Concordat#afterRollback} callbacks will run. If the scope added a payload or called a service that wrote,
     * the request can no longer succeed, because a local rollback cannot undo that work.
     */
    public void rolledBack() {
        scope.rolledBack();
    }
}
