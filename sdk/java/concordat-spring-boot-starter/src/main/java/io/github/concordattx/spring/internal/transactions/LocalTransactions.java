package io.github.concordattx.spring.internal.transactions;

import io.github.concordattx.Concordat;
import io.github.concordattx.LocalScope;
import io.github.concordattx.spring.internal.support.ConcordatProperties.SuspensionMode;
import java.util.Collection;
import java.util.IdentityHashMap;
import java.util.List;
import java.util.Map;
import org.springframework.core.task.TaskDecorator;
import org.springframework.transaction.TransactionExecution;
import org.springframework.transaction.TransactionExecutionListener;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/**
 * Listens to one Spring transaction manager. Inside a run, it reports local rollbacks, defers commit hooks, and rejects
 * work that would commit independently of the run.
 */
public final class LocalTransactions implements TransactionExecutionListener {
    private record Open(LocalTransactions manager, LocalScope scope, BrokerTransactions brokers) {}

    /** The transactions that have begun in a run on this thread, including nested and suspended ones. */
    private static final ThreadLocal<Map<TransactionExecution, Open>> OPEN =
            ThreadLocal.withInitial(IdentityHashMap::new);

    /** The broker sessions captured in beforeBegin. By afterBegin, a broker's transaction manager has bound its own. */
    private static final ThreadLocal<List<Object>> EARLIER_BROKER_SESSIONS = ThreadLocal.withInitial(List::of);

    private final SuspensionMode suspension;
    private final List<String> cleanupClasses;
    private final TaskDecorator decorator;

    public LocalTransactions(SuspensionMode suspension, List<String> cleanupClasses, TaskDecorator decorator) {
        this.suspension = suspension;
        this.cleanupClasses = cleanupClasses;
        this.decorator = decorator;
    }

    /**
     * Returns the open transactions, after pruning completed ones. Spring does not notify listeners if a
     * synchronization throws a TransactionException before the commit.
     */
    private static Collection<Open> unfinished() {
        OPEN.get().keySet().removeIf(TransactionExecution::isCompleted);
        return OPEN.get().values();
    }

    /** Returns whether NOT_SUPPORTED code that is not read-only has suspended a local transaction inside a run. */
    public static boolean isSuspendedInRun() {
        return Concordat.inTransaction()
                && !unfinished().isEmpty()
                && TransactionSynchronizationManager
                        .isSynchronizationActive() // false while the next transaction begins
                && !TransactionSynchronizationManager.isActualTransactionActive()
                && !TransactionSynchronizationManager.isCurrentTransactionReadOnly();
    }

    /** Detects REQUIRES_NEW: if this manager begins a second transaction, it must have suspended the first. */
    @Override
    public void beforeBegin(TransactionExecution transaction) {
        boolean mayWriteAlone = suspension != SuspensionMode.JOIN
                && Concordat.inTransaction()
                && !transaction.isNested()
                && !transaction.isReadOnly();
        if (mayWriteAlone && unfinished().stream().anyMatch(open -> equals(open.manager))) {
            throw Suspension.refuseTemplate("REQUIRES_NEW");
        }

        if (Concordat.inTransaction()) {
            EARLIER_BROKER_SESSIONS.set(BrokerTransactions.sessions());
        }
    }

    @Override
    public void afterBegin(TransactionExecution transaction, Throwable failure) {
        if (failure != null || !Concordat.inTransaction()) {
            return;
        }

        BrokerTransactions brokers = new BrokerTransactions(EARLIER_BROKER_SESSIONS.get());
        EARLIER_BROKER_SESSIONS.remove();

        OPEN.get().put(transaction, new Open(this, LocalScope.begin(), brokers));
        if (!transaction.isNested() && TransactionSynchronizationManager.isSynchronizationActive()) {
            TransactionSynchronizationManager.registerSynchronization(new CommitHooks(cleanupClasses, decorator));
            TransactionSynchronizationManager.registerSynchronization(brokers);
        }
    }

    @Override
    public void beforeCommit(TransactionExecution transaction) {
        Open open = OPEN.get().get(transaction);
        if (open != null && !transaction.isNested()) {
            open.brokers.refuseIfAny();
        }
    }

    @Override
    public void afterCommit(TransactionExecution transaction, Throwable failure) {
        end(transaction, failure != null);
    }

    @Override
    public void afterRollback(TransactionExecution transaction, Throwable failure) {
        end(transaction, true);
    }

    private static void end(TransactionExecution transaction, boolean rolledBack) {
        Open open = OPEN.get().remove(transaction);
        if (open != null && rolledBack && !transaction.isReadOnly()) {
            open.scope.rolledBack();
        }
    }
}
