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

/** The entity managers that are bound to this thread, by open-in-view or by a transaction. */
final class PersistenceContexts {
    private static final boolean HIBERNATE = ClassPath.has("org.hibernate.Session");

    private PersistenceContexts() {}

    private static Stream<EntityManager> bound() {
        return List.copyOf(TransactionSynchronizationManager.getResourceMap().values()).stream()
                .filter(EntityManagerHolder.class::isInstance)
                .map(holder -> ((EntityManagerHolder) holder).getEntityManager());
    }

    /** JPA itself cannot tell, so this is true for another provider than Hibernate. */
    static boolean mayHaveEntities() {
        return bound().anyMatch(manager -> !(HIBERNATE
                && manager.getDelegate() instanceof Session session
                && session.getStatistics().getEntityCount() == 0));
    }

    /** An entity manager that outlives a run must forget what the run did, as it does after a local rollback. */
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
