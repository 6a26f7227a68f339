package io.github.concordattx.spring.internal.transactions;

import io.github.concordattx.Concordat;
import io.github.concordattx.Outcome;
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
 * Makes the after-commit hooks of one local transaction wait for the global commit, by replacing them before Spring
 * calls them.
 */
final class CommitHooks implements TransactionSynchronization {
    private final List<String> cleanupClasses;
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
        replace();
    }

    /** The flush in the commit may have published more events. */
    @Override
    public void afterCommit() {
        replace();
    }

    @Override
    public void beforeCommit(boolean readOnly) {
        if (!readOnly) {
            TransactionSynchronizationManager.getSynchronizations().forEach(this::refuseIfAmbiguous);
        }
    }

    /** afterCompletion may announce the commit, which must wait, or clean up this thread, which must not. */
    private void refuseIfAmbiguous(TransactionSynchronization s) {
        String name = s.getClass().getName();
        // Only what is bound to a thread needs to be suspended.
        boolean cleansUp = overrides(s, "suspend") || cleanupClasses.contains(name);
        if (!mustWait(s) && !cleansUp && overrides(s, "afterCompletion", int.class)) {
            String message = name
                    + ".afterCompletion would be told of a commit that has not happened yet. To wait for the global outcome,"
                    + " let it also override afterCommit. If it only cleans up, list it in concordat.cleanup-synchronizations;"
                    + " it then runs at the local commit, even if the transaction rolls back later";
            Concordat.setRollbackOnly(message);
            throw new IllegalStateException(message); // After a TransactionException, Spring would not roll back.
        }
    }

    private static boolean overrides(TransactionSynchronization s, String method, Class<?>... parameters) {
        return ClassUtils.getMethod(s.getClass(), method, parameters).getDeclaringClass()
                != TransactionSynchronization.class;
    }

    private void replace() {
        List<TransactionSynchronization> all = TransactionSynchronizationManager.getSynchronizations();
        TransactionSynchronizationManager.clearSynchronization();
        TransactionSynchronizationManager.initSynchronization();
        for (TransactionSynchronization s : all) {
            TransactionSynchronizationManager.registerSynchronization(mustWait(s) ? new Deferred(s, decorator) : s);
        }
    }

    /**
     * Spring has one interface for commit hooks and for the cleanup of this thread's resources, which cannot wait. Hooks
     * are those that override afterCommit, and those of {@code @TransactionalEventListener}, whose class is not public.
     */
    private static boolean mustWait(TransactionSynchronization s) {
        if (s instanceof CommitHooks || s instanceof ResourceHolderSynchronization) {
            return false;
        }
        return s.getClass().getPackage().equals(TransactionalEventListener.class.getPackage())
                || overrides(s, "afterCommit");
    }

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
                Concordat.afterCompletion(ClassPath.SPRING_JDBC ? Routers.withPresentChoices(hook) : hook);
            } else {
                target.afterCompletion(status);
            }
        }

        /** In a service the hook runs on another thread. It gets the tenant or user as an {@code @Async} method would. */
        private Consumer<Outcome> withThreadState() {
            Thread origin = Thread.currentThread();
            AtomicReference<Outcome> learned = new AtomicReference<>();
            Runnable plain = () -> complete(learned.get());
            Runnable decorated = Concordat.callOutside(() -> decorator.decorate(plain));

            return outcome -> {
                learned.set(outcome);

                // A decorator clears its state at the end, and a caller's own thread still needs that.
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
