package io.github.concordattx.spring.internal.transactions;

import io.github.concordattx.Refusals;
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
 * Rejects JMS, AMQP and Kafka transactions that Spring would commit together with a local transaction inside a run.
 * Their messages would be delivered before the global commit, even if the run later rolled back.
 *
 * <p>For example, a {@code @Transactional} method sends a message with a transacted {@code JmsTemplate}. The template
 * binds its session to the thread, and commits it when the method's transaction commits. This class detects such a
 * session by comparing the thread's resources before the local transaction and at its commit.
 */
final class BrokerTransactions implements TransactionSynchronization {
    private static final boolean JMS = ClassPath.has("jakarta.jms.Session")
            && ClassPath.has("org.springframework.jms.connection.JmsResourceHolder");

    /** The resource holders that Spring binds to a thread only during a broker transaction. */
    private static final List<Class<?>> HOLDERS = Stream.of(
                    "org.springframework.amqp.rabbit.connection.RabbitResourceHolder",
                    "org.springframework.kafka.core.KafkaResourceHolder")
            .filter(ClassPath::has)
            .<Class<?>>map(name -> ClassUtils.resolveClassName(name, BrokerTransactions.class.getClassLoader()))
            .toList();

    /** Broker sessions that predate the local transaction, such as a listener's. They do not commit with it. */
    private final List<Object> earlier;

    /** Whether {@link #beforeCompletion} found a session that was opened during the local transaction. */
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

    /** A separate class, so that the JMS types are loaded only if they are on the class path. */
    private static final class Jms {
        static boolean isTransacted(Object resource) {
            Session session = resource instanceof JmsResourceHolder holder ? holder.getSession() : null;
            try {
                return session != null && session.getTransacted();
            } catch (JMSException e) {
                return true; // When in doubt, fail rather than send messages about work that may roll back.
            }
        }
    }

    @Override
    public int getOrder() {
        return HIGHEST_PRECEDENCE;
    }

    /**
     * Looks for new sessions before the messaging templates unbind them in their own beforeCompletion. Spring would
     * only log an exception thrown here, so the rejection is left to {@link #refuseIfAny}.
     */
    @Override
    public void beforeCompletion() {
        hadNewSession = hasNewSession();
    }

    private boolean hasNewSession() {
        return !earlier.containsAll(sessions());
    }

    /**
     * Fails the run if a broker transaction has started. Call this just before the local commit. If the application
     * uses the broker's own transaction manager, the broker session is still bound to the thread at that point.
     */
    void refuseIfAny() {
        if (hadNewSession || hasNewSession()) {
            String message =
                    "a JMS, AMQP or Kafka transaction would deliver its messages at the local commit, even if the run"
                            + " rolls back. Send them from a job, as described in docs/guides/job-queues.md. If they"
                            + " may be lost, send them from Concordat.afterCommit; with Kafka, use executeInTransaction"
                            + " there [early-side-effect]";
            Refusals.failRun(message);
            // Do not throw a TransactionException, because Spring would then skip the rollback.
            throw new IllegalStateException(message);
        }
    }
}
