package io.github.concordattx.spring.internal.transactions;

import io.github.concordattx.Outcome;
import java.util.Collections;
import java.util.IdentityHashMap;
import java.util.Set;
import java.util.function.Consumer;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/** Attaches an afterCommit or afterRollback callback to an ordinary Spring transaction, outside any run. */
final class OrdinaryCallback implements TransactionSynchronization {
    private final Consumer<Outcome> callback;
    private final Set<Object> laterSavepoints = Collections.newSetFromMap(new IdentityHashMap<>());
    private boolean undone;

    private OrdinaryCallback(Consumer<Outcome> callback) {
        this.callback = callback;
    }

    /**
     * Registers the callback. Returns false if the thread's transaction has completed, or if it belongs to a run and
     * the callback comes from outside work.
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
