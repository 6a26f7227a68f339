package io.github.concordattx.spring.internal.transactions;

import io.github.concordattx.Outcome;
import java.util.Collections;
import java.util.IdentityHashMap;
import java.util.Set;
import java.util.function.Consumer;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/** A callback of the library that waits for a Spring transaction outside any run. */
final class OrdinaryCallback implements TransactionSynchronization {
    private final Consumer<Outcome> callback;
    private final Set<Object> laterSavepoints = Collections.newSetFromMap(new IdentityHashMap<>());
    private boolean undone;

    private OrdinaryCallback(Consumer<Outcome> callback) {
        this.callback = callback;
    }

    /** Returns false if the thread's transaction is over, or belongs to a run that this code is outside of. */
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
