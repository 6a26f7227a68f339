package io.github.concordattx.spring.internal.transactions;

import io.github.concordattx.Concordat;
import io.github.concordattx.Outcome;
import io.github.concordattx.Refusals;
import io.github.concordattx.spring.internal.support.ClassPath;
import io.github.concordattx.spring.internal.support.Routers;
import java.util.List;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Consumer;
import org.springframework.core.task.TaskDecorator;
import org.springframework.transaction.event.TransactionalEventListener;
import org.springframework.transaction.support.ResourceHolderSynchronization;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.util.ClassUtils;

/**
 * Defers a local transaction's after-commit hooks until the global commit, by wrapping them before Spring calls them.
 *
 * <p>Inside a run, a {@code @Transactional} method's commit only releases a savepoint, and its work can still roll
 * back. Without this class, a {@code @TransactionalEventListener} could send a confirmation email for an order that
 * never commits.
 */
final class CommitHooks implements TransactionSynchronization {
    /** The classes listed in {@code concordat.cleanup-synchronizations}. They may run at the local commit. */
    private final List<String> cleanupClasses;
    /** The application's task decorators, which copy thread-bound state to another thread. */
    private final TaskDecorator decorator;

    CommitHooks(List<String> cleanupClasses, TaskDecorator decorator) {
        this.cleanupClasses = cleanupClasses;
        this.decorator = decorator;
    }

    @Override
    public int getOrder() {
        return HIGHEST_PRECEDENCE;
    }

    @Override
    public void beforeCompletion() {
        deferHooks();
    }

    /**
     * Defers any hooks added since beforeCompletion, because the ORM flush during the commit may publish more events.
     */
    @Override
    public void afterCommit() {
        deferHooks();
    }

    @Override
    public void beforeCommit(boolean readOnly) {
        if (!readOnly) {
            TransactionSynchronizationManager.getSynchronizations().forEach(this::refuseIfAmbiguous);
        }
    }

    /**
     * Rejects a synchronization whose afterCompletion could serve either of two purposes: reacting to the commit, which
     * must be deferred, or cleaning up thread-bound state, which must not be.
     */
    private void refuseIfAmbiguous(TransactionSynchronization s) {
        String name = s.getClass().getName();
        // Overriding suspend indicates that the synchronization manages thread-bound state.
        boolean cleansUp = overrides(s, "suspend") || cleanupClasses.contains(name);
        if (!isCommitHook(s) && !cleansUp && overrides(s, "afterCompletion", int.class)) {
            String message = name
                    + ".afterCompletion would be notified of a commit that has not happened yet. To wait for the global"
                    + " outcome, also override afterCommit. If it only cleans up, list it in"
                    + " concordat.cleanup-synchronizations; it then runs at the local commit, even if the transaction"
                    + " rolls back later [early-side-effect]";
            Refusals.failRun(message);
            // Do not throw a TransactionException, because Spring would then skip the rollback.
            throw new IllegalStateException(message);
        }
    }

    private static boolean overrides(TransactionSynchronization s, String method, Class<?>... parameters) {
        return ClassUtils.getMethod(s.getClass(), method, parameters).getDeclaringClass()
                != TransactionSynchronization.class;
    }

    /**
     * Wraps each commit hook in {@link Deferred}. Spring has no way to replace a single synchronization, so this method
     * clears them all and registers them again.
     */
    private void deferHooks() {
        List<TransactionSynchronization> all = TransactionSynchronizationManager.getSynchronizations();
        TransactionSynchronizationManager.clearSynchronization();
        TransactionSynchronizationManager.initSynchronization();
        for (TransactionSynchronization s : all) {
            TransactionSynchronizationManager.registerSynchronization(isCommitHook(s) ? new Deferred(s, decorator) : s);
        }
    }

    /**
     * Returns whether a synchronization is a commit hook. Spring uses the same interface for resource cleanup, which
     * cannot be deferred. A hook either overrides afterCommit or belongs to a {@code @TransactionalEventListener}.
     * Spring's class for the latter is not public, so it is recognized by its package.
     */
    private static boolean isCommitHook(TransactionSynchronization s) {
        if (s instanceof CommitHooks || s instanceof ResourceHolderSynchronization) {
            return false;
        }
        return s.getClass().getPackage().equals(TransactionalEventListener.class.getPackage())
                || overrides(s, "afterCommit");
    }

    /**
     * Stands in for a hook. After a local commit, it registers the hook to run when the run's outcome is known. A local
     * rollback is final, so the hook is told about it immediately.
     */
    private record Deferred(TransactionSynchronization target, TaskDecorator decorator)
            implements TransactionSynchronization {
        @Override
        public int getOrder() {
            return target.getOrder();
        }

        @Override
        public void afterCompletion(int status) {
            if (status == STATUS_COMMITTED) {
                Consumer<Outcome> hook = withThreadState();

                // The hook runs later but must use the same databases, so capture each routing data source's current
                // target.
                Concordat.afterCompletion(ClassPath.SPRING_JDBC ? Routers.withPresentChoices(hook) : hook);
            } else {
                target.afterCompletion(status);
            }
        }

        /**
         * Wraps the hook so that it sees this thread's state, such as the tenant or user, even though a service runs
         * its hooks on another thread. The task decorators copy that state, as they do for {@code @Async} methods.
         */
        private Consumer<Outcome> withThreadState() {
            Thread origin = Thread.currentThread();
            AtomicReference<Outcome> learned = new AtomicReference<>();
            Runnable plain = () -> complete(learned.get());

            // Apply the decorators outside the run. They include Concordat.guard, which would otherwise treat the hook
            // as a task started in the run, and reject its statements.
            Runnable decorated = Concordat.callOutside(() -> decorator.decorate(plain));

            return outcome -> {
                learned.set(outcome);

                // Skip the decorator on the original thread, where it would clear state that the caller still needs.
                (Thread.currentThread().equals(origin) ? plain : decorated).run();
            };
        }

        private void complete(Outcome outcome) {
            try {
                if (outcome == Outcome.COMMIT) {
                    target.afterCommit();
                }
            } finally {
                target.afterCompletion(
                        switch (outcome) {
                            case COMMIT -> STATUS_COMMITTED;
                            case ABORT -> STATUS_ROLLED_BACK;
                            case UNDECIDED -> STATUS_UNKNOWN;
                        });
            }
        }
    }
}
