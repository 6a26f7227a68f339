package io.github.concordattx.spring.internal.transactions;

import io.github.concordattx.Concordat;
import io.github.concordattx.FrameworkHook;
import io.github.concordattx.Outcome;
import io.github.concordattx.Work;
import io.github.concordattx.spring.internal.support.ClassPath;
import java.util.Optional;
import java.util.ServiceLoader;
import java.util.function.Consumer;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/**
 * Manages Spring's thread-bound transactions and persistence contexts around each execution of a transaction function.
 * This class is public only for {@link ServiceLoader}.
 */
public final class SpringHook implements FrameworkHook {
    /** Whether Spring's transaction support, an optional dependency, is on the class path. */
    public static final boolean TRANSACTIONS =
            ClassPath.has("org.springframework.transaction.TransactionExecutionListener");

    private static final boolean JDBC = ClassPath.has("org.springframework.jdbc.datasource.ConnectionHolder");

    static final boolean JPA = ClassPath.has("org.springframework.orm.jpa.EntityManagerHolder")
            && ClassPath.has("jakarta.persistence.EntityManager");

    /**
     * Disables retries if entities were loaded before the transaction. A failed run detaches them, so a retry would
     * modify detached entities and commit without those changes.
     */
    @Override
    public Optional<String> obstacleToRetry() {
        if (JPA && !inLocalTransaction() && PersistenceContexts.mayHaveEntities()) {
            return Optional.of(
                    "the persistence context had entities from before the transaction, and changes to them would be lost."
                            + " Load them inside the transaction, or set spring.jpa.open-in-view=false");
        }
        return Optional.empty();
    }

    /** Calls the transaction function. Only a test may start a run while a Spring transaction is already open. */
    @Override
    public <T, E extends Throwable> T aroundRun(Work<T, E> function, boolean testMode) throws E {
        if (JPA) {
            PersistenceContexts.clearUnlessCommitted();
        }
        if (!inLocalTransaction()) {
            return function.call();
        }
        if (!testMode) {
            throw new IllegalStateException(
                    "A Concordat transaction cannot start inside a local one, which would commit independently. Put"
                            + " @ConcordatTransaction on the outermost @Transactional method. In a test, use"
                            + " @ConcordatTestMode [connection-shared]");
        }

        // The run is a savepoint in the test's transaction. Flush the test's fixtures before the savepoint, and the
        // run's changes inside it.
        completeFixtures();
        T result = function.call();
        flush();
        return result;
    }

    @Override
    public void beforeSurveyedRequest() {
        if (inLocalTransaction()) {
            completeFixtures();
        }
    }

    private static void completeFixtures() {
        if (JDBC) {
            Concordat.outside(() -> TestTransactions.announce());
        }
        Concordat.outside(SpringHook::flush);
    }

    /** Outside a run, defers the callback until this thread's Spring transaction ends, if there is one. */
    @Override
    public boolean followLocalTransaction(Consumer<Outcome> callback) {
        return inLocalTransaction() && OrdinaryCallback.register(callback);
    }

    private static void flush() {
        if (JPA) {
            PersistenceContexts.flush();
        }
    }

    private static boolean inLocalTransaction() {
        return TRANSACTIONS && TransactionSynchronizationManager.isActualTransactionActive();
    }
}
