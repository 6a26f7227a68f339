package io.github.concordattx.spring.internal.transactions;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import io.github.concordattx.Concordat;
import io.github.concordattx.TestMode;
import io.github.concordattx.spring.H2;
import io.github.concordattx.spring.internal.support.ConcordatProperties.SuspensionMode;
import jakarta.jms.ConnectionFactory;
import java.lang.reflect.Array;
import java.lang.reflect.Proxy;
import java.util.ArrayList;
import java.util.List;
import org.junit.jupiter.api.Test;
import org.springframework.amqp.rabbit.core.RabbitTemplate;
import org.springframework.jdbc.support.JdbcTransactionManager;
import org.springframework.jms.connection.JmsTransactionManager;
import org.springframework.jms.core.JmsTemplate;
import org.springframework.kafka.core.KafkaTemplate;
import org.springframework.kafka.core.ProducerFactory;
import org.springframework.transaction.support.AbstractPlatformTransactionManager;
import org.springframework.transaction.support.TransactionTemplate;

/** Tests Spring's real messaging templates against fake brokers that only record method calls. */
class BrokerTransactionsTest {
    private final List<String> calls = new ArrayList<>();
    private final JmsTemplate jms = new JmsTemplate(broker(ConnectionFactory.class));
    private boolean transacted;
    private TransactionTemplate local = observed(new JdbcTransactionManager(new H2()));

    private <T> T broker(Class<T> type) {
        return type.cast(Proxy.newProxyInstance(type.getClassLoader(), new Class<?>[] {type}, (self, method, args) -> {
            calls.add(method.getName());
            if (method.getName().equals("createSession")) {
                transacted = (boolean) args[0];
            } else if (method.getName().equals("getTransacted")) {
                return transacted;
            }

            Class<?> result = method.getReturnType();
            if (result == boolean.class) {
                return !method.getName().contains("Publisher"); // open and transactional, without confirms
            }
            if (result.isInterface()) {
                return broker(result);
            }
            return result == void.class ? null : Array.get(Array.newInstance(result, 1), 0);
        }));
    }

    private static TransactionTemplate observed(AbstractPlatformTransactionManager manager) {
        manager.addListener(new LocalTransactions(SuspensionMode.REFUSE, List.of(), task -> task));
        return new TransactionTemplate(manager);
    }

    private void send() {
        jms.convertAndSend("orders", "order");
    }

    private void run(Runnable work) {
        new TestMode().client().transaction().run(() -> local.executeWithoutResult(status -> work.run()));
    }

    private void assertRefused(Runnable work, String commit) {
        assertThatThrownBy(() -> run(work)).hasMessageContaining("Concordat.afterCommit");
        assertThat(calls).contains("close").doesNotContain(commit);
    }

    @Test
    void aTransactedJmsTemplateMustWaitForTheCommit() {
        jms.setSessionTransacted(true);
        assertRefused(this::send, "commit");

        run(() -> Concordat.afterCommit(this::send));
        assertThat(calls).contains("commit");
    }

    @Test
    void aTransactedRabbitTemplateIsRefused() {
        RabbitTemplate rabbit =
                new RabbitTemplate(broker(org.springframework.amqp.rabbit.connection.ConnectionFactory.class));
        rabbit.setChannelTransacted(true);
        assertRefused(() -> rabbit.execute(channel -> "sent"), "txCommit");
    }

    @Test
    void aTransactionalKafkaTemplateIsRefused() {
        ProducerFactory<?, ?> producers = broker(ProducerFactory.class);
        KafkaTemplate<?, ?> kafka = new KafkaTemplate<>(producers);
        assertRefused(() -> kafka.execute(producer -> "sent"), "commitTransaction");
    }

    @Test
    void aBrokersTransactionManagerIsRefused() {
        local = observed(new JmsTransactionManager(jms.getConnectionFactory()));
        assertRefused(this::send, "commit");
    }

    @Test
    void aTemplateWithoutTransactionsSendsAsBefore() {
        run(this::send);
        assertThat(calls).contains("send");
    }

    @Test
    void aListenersSessionFromBeforeTheRunIsLeftAlone() {
        new TransactionTemplate(new JmsTransactionManager(jms.getConnectionFactory()))
                .executeWithoutResult(status -> run(() -> {}));
        assertThat(calls).contains("commit");
    }
}
