package io.github.concordattx.spring.internal.transactions;

import io.github.concordattx.Outcome;
import java.util.Collections;
import java.util.IdentityHashMap;
import java.util.Set;
import java.util.function.Consumer;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/**
 * Attaches a {@code Concordat.afterCommit} or {@code afterRollback} callback to a plain Spring transaction. This lets
 * the same application code work both inside and outside a run.
 */
final class OrdinaryCallback implements TransactionSynchronization {
    private final Consumer<Outcome> callback;
    /**
     * The savepoints set after the callback was registered. Rolling back to one of them does not affect the callback.
     */
    private final Set<Object> laterSavepoints = Collections.newSetFromMap(new IdentityHashMap<>());
    /** Whether the work that registered the callback was undone by a rollback to an earlier savepoint. */
    private boolean undone;

    private OrdinaryCallback(Consumer<Outcome> callback) {
        this.callback = callback;
    }

    /**
     * Registers the callback with this thread's Spring transaction, and returns false if there is none to wait for.
     *
     * <p>It also returns false if the transaction has already completed, or if it has {@link CommitHooks} and therefore
     * belongs to a run. The latter can happen inside {@code Concordat.outside}, whose work must not wait for the run's
     * transaction.
     */
    static boolean register(Consumer<Outcome> callback) {
        if (!TransactionSynchronizationManager.isSynchronizationActive()
                || TransactionSynchronizationManager.getSynchronizations().stream()
                        .anyMatch(CommitHooks.class::isInstance)) {
            return false;
        }

        TransactionSynchronizationManager.registerSynchronization(new OrdinaryCallback(callback));
        return true;
    }

    @Override
    public void savepoint(Object savepoint) {
        laterSavepoints.add(savepoint);
    }

    @Override
    public void savepointRollback(Object savepoint) {
        undone |= !laterSavepoints.contains(savepoint);
    }

    @Override
    public void afterCompletion(int status) {
        callback.accept(
                switch (status) {
                    case STATUS_COMMITTED -> undone ? Outcome.ABORT : Outcome.COMMIT;
                    case STATUS_ROLLED_BACK -> Outcome.ABORT;
                    default -> Outcome.UNDECIDED;
                });
    }
}
