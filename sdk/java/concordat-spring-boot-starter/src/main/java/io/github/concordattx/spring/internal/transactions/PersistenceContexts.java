package io.github.concordattx.spring.internal.transactions;

import io.github.concordattx.Concordat;
import io.github.concordattx.Outcome;
import io.github.concordattx.spring.internal.support.ClassPath;
import jakarta.persistence.EntityManager;
import java.util.List;
import java.util.stream.Stream;
import org.hibernate.Session;
import org.springframework.orm.jpa.EntityManagerHolder;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/** Operates on the entity managers that open-in-view or a transaction has bound to this thread. */
final class PersistenceContexts {
    private static final boolean HIBERNATE = ClassPath.has("org.hibernate.Session");

    private PersistenceContexts() {}

    private static Stream<EntityManager> bound() {
        return List.copyOf(TransactionSynchronizationManager.getResourceMap().values()).stream()
                .filter(EntityManagerHolder.class::isInstance)
                .map(holder -> ((EntityManagerHolder) holder).getEntityManager());
    }

    /** Returns whether any entities may be loaded. JPA cannot report this, so it is assumed except with Hibernate. */
    static boolean mayHaveEntities() {
        return bound().anyMatch(manager -> !(HIBERNATE
                && manager.getDelegate() instanceof Session session
                && session.getStatistics().getEntityCount() == 0));
    }

    /** Clears entity managers that outlive a run unless the run commits, just as a local rollback would. */
    static void clearUnlessCommitted() {
        bound().forEach(manager -> Concordat.afterCompletion(outcome -> {
            if (outcome != Outcome.COMMIT) {
                manager.clear();
            }
        }));
    }

    static void flush() {
        bound().filter(EntityManager::isJoinedToTransaction).forEach(EntityManager::flush);
    }
}
