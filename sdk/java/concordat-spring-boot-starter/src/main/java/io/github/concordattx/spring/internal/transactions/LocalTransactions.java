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
 * Makes a Spring transaction manager safe to use inside a run. In a run, local transactions, such as those started by
 * {@code @Transactional}, are only savepoints, and their work can still roll back after Spring considers it committed.
 * This listener handles three consequences of that.
 *
 * <p>First, a local commit must not trigger external side effects. {@link CommitHooks} defers after-commit hooks until
 * the global commit, and {@link BrokerTransactions} rejects JMS, AMQP and Kafka transactions, which would deliver their
 * messages too early.
 *
 * <p>Second, a local rollback cannot undo a call to another service. The listener reports each rollback to the run,
 * which then refuses to commit if the rolled-back transaction called a service that wrote data.
 *
 * <p>Third, code that uses REQUIRES_NEW or NOT_SUPPORTED propagation expects its writes to survive even if the outer
 * transaction rolls back. That is impossible with a savepoint. {@link Suspension} intercepts methods that are annotated
 * with these modes, and {@link Templates} checks templates. This listener detects any other use that suspends a local
 * transaction.
 */
public final class LocalTransactions implements TransactionExecutionListener {
    /**
     * A local transaction in progress.
     *
     * @param manager the listener of the transaction manager that began the transaction
     * @param scope tracks the service calls and callbacks made during the transaction
     * @param brokers detects message broker transactions that start during the transaction
     */
    private record Open(LocalTransactions manager, LocalScope scope, BrokerTransactions brokers) {}

    /** The transactions that have begun in a run on this thread, including nested and suspended ones. */
    private static final ThreadLocal<Map<TransactionExecution, Open>> OPEN =
            ThreadLocal.withInitial(IdentityHashMap::new);

    /**
     * The message broker sessions that were bound to this thread before the transaction began, such as the session of a
     * message listener. They do not commit with the transaction, so they are allowed.
     *
     * <p>This variable carries the list from {@link #beforeBegin} to {@link #afterBegin}. Collecting the sessions in
     * afterBegin would be too late: if this is a broker's transaction manager, it has bound a new session by then.
     */
    private static final ThreadLocal<List<Object>> EARLIER_BROKER_SESSIONS = ThreadLocal.withInitial(List::of);

    /**
     * The {@code concordat.suspension} property. If it is JOIN, writes made under REQUIRES_NEW or NOT_SUPPORTED commit
     * with the run.
     */
    private final SuspensionMode suspension;
    /** The class names of synchronizations that only clean up, and may therefore run at the local commit. */
    private final List<String> cleanupClasses;
    /** Carries thread-bound state, such as the tenant, to deferred hooks that run on another thread. */
    private final TaskDecorator decorator;

    public LocalTransactions(SuspensionMode suspension, List<String> cleanupClasses, TaskDecorator decorator) {
        this.suspension = suspension;
        this.cleanupClasses = cleanupClasses;
        this.decorator = decorator;
    }

    /**
     * Returns this thread's open transactions. The map may still contain completed transactions, so they are removed
     * first. They are left behind because Spring does not notify listeners if a synchronization throws a
     * TransactionException before the commit.
     */
    private static Collection<Open> unfinished() {
        OPEN.get().keySet().removeIf(TransactionExecution::isCompleted);
        return OPEN.get().values();
    }

    /**
     * Returns whether this thread is in a run, and is executing NOT_SUPPORTED code that may write. The data source
     * calls this method so that it can refuse to give that code a connection.
     *
     * <p>Spring does not tell listeners about NOT_SUPPORTED, so the mode must be inferred: a transaction has begun on
     * this thread and has not ended, yet no transaction is active. The same is briefly true while REQUIRES_NEW begins
     * its transaction, but Spring turns synchronization off during that time.
     */
    public static boolean isSuspendedInRun() {
        return Concordat.inTransaction()
                && !unfinished().isEmpty()
                && TransactionSynchronizationManager
                        .isSynchronizationActive() // false while the next transaction begins
                && !TransactionSynchronizationManager.isActualTransactionActive()
                && !TransactionSynchronizationManager.isCurrentTransactionReadOnly();
    }

    /**
     * Rejects a REQUIRES_NEW transaction that may write, unless the application has chosen to let it join the run.
     *
     * <p>Spring does not tell listeners the propagation mode, so it must be inferred. If this transaction manager
     * already has an open transaction, the new one is either NESTED or REQUIRES_NEW. {@code isNested()} tells them
     * apart.
     */
    @Override
    public void beforeBegin(TransactionExecution transaction) {
        boolean mustNotSuspend = suspension != SuspensionMode.JOIN
                && Concordat.inTransaction()
                && !transaction.isNested()
                && !transaction.isReadOnly();
        if (mustNotSuspend && unfinished().stream().anyMatch(open -> equals(open.manager))) {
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

        // A NESTED transaction shares the synchronizations of its outer transaction, so it does not need to register
        // them again.
        if (!transaction.isNested() && TransactionSynchronizationManager.isSynchronizationActive()) {
            TransactionSynchronizationManager.registerSynchronization(new CommitHooks(cleanupClasses, decorator));
            TransactionSynchronizationManager.registerSynchronization(brokers);
        }
    }

    /** Fails the run if this commit would also commit a broker transaction, and so deliver its messages. */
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

    /**
     * Stops tracking a transaction, and reports a rollback to the run. The rollback of a read-only transaction is not
     * reported, because it does not mean that the application wants to undo anything.
     */
    private static void end(TransactionExecution transaction, boolean rolledBack) {
        Open open = OPEN.get().remove(transaction);
        if (open != null && rolledBack && !transaction.isReadOnly()) {
            open.scope.rolledBack();
        }
    }
}
