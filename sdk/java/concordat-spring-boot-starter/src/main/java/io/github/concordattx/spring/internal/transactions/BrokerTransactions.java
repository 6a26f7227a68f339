package io.github.concordattx.spring.internal.transactions;

import io.github.concordattx.Concordat;
import io.github.concordattx.spring.internal.support.ClassPath;
import jakarta.jms.JMSException;
import jakarta.jms.Session;
import java.util.List;
import java.util.stream.Stream;
import org.springframework.jms.connection.JmsResourceHolder;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.util.ClassUtils;

/**
 * Refuses the transactions of message brokers that Spring would commit with a local transaction of a run. Their messages
 * would be delivered before the global commit, and even after a rollback.
 */
final class BrokerTransactions implements TransactionSynchronization {
    private static final boolean JMS = ClassPath.has("jakarta.jms.Session")
            && ClassPath.has("org.springframework.jms.connection.JmsResourceHolder");

    /** Spring binds these to a thread only for a transaction of the broker. */
    private static final List<Class<?>> HOLDERS = Stream.of(
                    "org.springframework.amqp.rabbit.connection.RabbitResourceHolder",
                    "org.springframework.kafka.core.KafkaResourceHolder")
            .filter(ClassPath::has)
            .<Class<?>>map(name -> ClassUtils.resolveClassName(name, BrokerTransactions.class.getClassLoader()))
            .toList();

    /** The sessions from before the local transaction, such as a listener's, do not commit with it. */
    private final List<Object> earlier;

    private boolean hadNewSession;

    BrokerTransactions(List<Object> earlier) {
        this.earlier = earlier;
    }

    /** Returns the transacted sessions that are bound to this thread. */
    static List<Object> sessions() {
        return TransactionSynchronizationManager.getResourceMap().values().stream()
                .filter(resource -> HOLDERS.stream().anyMatch(type -> type.isInstance(resource))
                        || (JMS && Jms.isTransacted(resource)))
                .toList();
    }

    private static final class Jms {
        static boolean isTransacted(Object resource) {
            Session session = resource instanceof JmsResourceHolder holder ? holder.getSession() : null;
            try {
                return session != null && session.getTransacted();
            } catch (JMSException e) {
                return true; // In doubt, an error is better than a message about work that rolls back.
            }
        }
    }

    @Override
    public int getOrder() {
        return HIGHEST_PRECEDENCE;
    }

    /** The templates unbind their sessions right after this. It cannot refuse, because Spring would only log that. */
    @Override
    public void beforeCompletion() {
        hadNewSession = hasNewSession();
    }

    private boolean hasNewSession() {
        return !earlier.containsAll(sessions());
    }

    /** Call it right before the local commit. A broker's own transaction manager still has its session bound then. */
    void refuseIfAny() {
        if (hadNewSession || hasNewSession()) {
            String message =
                    "a JMS, AMQP or Kafka transaction would deliver its messages at the local commit, even if the"
                            + " run rolls back. Send them from a job, as docs/guides/job-queues.md shows. If they may be"
                            + " lost, send them from Concordat.afterCommit; with Kafka, use executeInTransaction there";
            Concordat.setRollbackOnly(message);
            throw new IllegalStateException(message); // After a TransactionException, Spring would not roll back.
        }
    }
}
