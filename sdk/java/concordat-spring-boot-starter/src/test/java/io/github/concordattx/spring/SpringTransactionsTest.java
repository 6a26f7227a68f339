package io.github.concordattx.spring;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import com.baomidou.dynamic.datasource.annotation.DSTransactional;
import com.zaxxer.hikari.HikariDataSource;
import io.github.concordattx.Action;
import io.github.concordattx.Concordat;
import io.github.concordattx.ConcordatDataSource;
import io.github.concordattx.ConcordatException;
import io.github.concordattx.TestMode;
import io.github.concordattx.spring.internal.support.ConcordatProperties.SuspensionMode;
import io.github.concordattx.spring.internal.transactions.LocalTransactions;
import jakarta.persistence.Entity;
import jakarta.persistence.EntityManager;
import jakarta.persistence.EntityManagerFactory;
import jakarta.persistence.Id;
import jakarta.persistence.PersistenceContext;
import java.io.IOException;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import javax.sql.DataSource;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.cache.CacheManager;
import org.springframework.cache.annotation.CachePut;
import org.springframework.cache.annotation.Cacheable;
import org.springframework.cache.annotation.EnableCaching;
import org.springframework.cache.concurrent.ConcurrentMapCache;
import org.springframework.cache.concurrent.ConcurrentMapCacheManager;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.context.annotation.Import;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.LazyConnectionDataSourceProxy;
import org.springframework.jdbc.support.JdbcTransactionManager;
import org.springframework.orm.jpa.JpaTransactionManager;
import org.springframework.orm.jpa.LocalContainerEntityManagerFactoryBean;
import org.springframework.orm.jpa.persistenceunit.PersistenceManagedTypes;
import org.springframework.orm.jpa.vendor.HibernateJpaVendorAdapter;
import org.springframework.test.context.junit.jupiter.SpringJUnitConfig;
import org.springframework.test.context.transaction.TestTransaction;
import org.springframework.transaction.IllegalTransactionStateException;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.annotation.EnableTransactionManagement;
import org.springframework.transaction.annotation.Propagation;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.transaction.support.TransactionTemplate;

/** Tests annotations, JPA and caches in test mode, as an application would. */
@SpringJUnitConfig
@ConcordatTestMode
class SpringTransactionsTest {
    @Entity(name = "t")
    static class Row {
        @Id
        String v;
    }

    @Configuration(proxyBeanMethods = false)
    @EnableTransactionManagement
    @EnableCaching
    @Import({Shop.class, Annotated.class})
    static class Beans {
        @Bean
        DataSource dataSource() {
            return new H2();
        }

        @Bean
        LocalContainerEntityManagerFactoryBean entities(DataSource source) {
            LocalContainerEntityManagerFactoryBean factory = new LocalContainerEntityManagerFactoryBean();
            factory.setDataSource(source);
            factory.setManagedTypes(PersistenceManagedTypes.of(Row.class.getName()));
            factory.setJpaVendorAdapter(new HibernateJpaVendorAdapter());
            return factory;
        }

        @Bean
        JpaTransactionManager transactions(EntityManagerFactory entities) {
            return new JpaTransactionManager(entities);
        }

        @Bean
        CacheManager caches() {
            return new ConcurrentMapCacheManager();
        }
    }

    @ConcordatTransaction(timeout = "${shop.timeout:60s}", maxRetries = 1, noRollbackFor = IOException.class)
    static class Shop {
        public CompletableFuture<String> unfinished() {
            return new CompletableFuture<>();
        }

        public CompletableFuture<String> failAfter(Runnable work) {
            work.run();
            return CompletableFuture.failedFuture(new IOException("declined"));
        }

        public void run(Action<Exception> work) throws Exception {
            work.run();
        }
    }

    static class Annotated {
        @PersistenceContext
        EntityManager entities;

        @Transactional
        public void save(String value) {
            Row row = new Row();
            row.v = value;
            entities.persist(row);
        }

        @Transactional
        public void required(Runnable work) {
            work.run();
        }

        @Transactional(propagation = Propagation.REQUIRES_NEW)
        public void requiresNew() {}

        @Transactional(propagation = Propagation.NOT_SUPPORTED)
        public void notSupported() {}

        @Transactional(propagation = Propagation.REQUIRES_NEW, readOnly = true)
        public void readApart(Runnable work) {
            work.run();
        }

        @ConcordatTransaction
        @Transactional(propagation = Propagation.REQUIRES_NEW)
        public void ownRun(Runnable work) {
            work.run();
        }

        @DSTransactional
        public void dynamic(Runnable work) {
            work.run();
        }

        @Cacheable(cacheNames = "rows", key = "#key")
        public String cached(String key, String loaded) {
            return loaded;
        }

        @CachePut(cacheNames = "rows", key = "#key")
        public String update(String key, String value) {
            return value;
        }
    }

    @Autowired
    Shop shop;

    @Autowired
    Annotated annotated;

    @Autowired
    DataSource source;

    @Autowired
    PlatformTransactionManager manager;

    @Autowired
    TestMode mode;

    @AfterEach
    void reset() {
        mode.reset();
        new JdbcTemplate(source).update("DELETE FROM t");
    }

    private void decline(Runnable work) {
        assertThatThrownBy(() -> shop.run(() -> {
                    work.run();
                    throw new Exception("declined");
                }))
                .hasMessage("declined");
    }

    @Test
    @Transactional
    void runsAreSavepointsInATransactionalTest() throws Exception {
        annotated.save("fixture");
        decline(() -> H2.insert(source, "declined"));

        List<List<String>> seen = new ArrayList<>();
        mode.forceRetry(true);
        shop.run(() -> {
            seen.add(H2.rows(source));
            annotated.save("order");
        });
        assertThat(seen).containsExactly(List.of("fixture"), List.of("fixture"));
        assertThat(H2.rows(source)).containsExactly("fixture", "order");

        TestTransaction.end();
        assertThat(H2.rows(source)).isEmpty();
    }

    @Test
    void aRunJoinsATestsUnusedTransactionInAPoolWithoutAutoCommit() {
        try (HikariDataSource pool = new HikariDataSource()) {
            pool.setDataSource(new H2());
            pool.setAutoCommit(false);
            DataSource wrapped = ConcordatDataSource.ofAnyDatabase(pool);

            new TransactionTemplate(new JdbcTransactionManager(wrapped)).executeWithoutResult(test -> {
                mode.client().transaction().run(() -> H2.insert(wrapped, "order"));
                assertThat(H2.rows(wrapped)).containsExactly("order");
                test.setRollbackOnly();
            });
            assertThat(H2.rows(wrapped)).isEmpty();
        }
    }

    @Test
    void aCaughtErrorRollsBackOnlyItsOwnTransaction() throws Exception {
        shop.run(() -> {
            annotated.save("a");
            assertThatThrownBy(() -> annotated.save("a")).hasMessageContaining("primary key");
            annotated.save("b");
        });
        assertThat(H2.rows(source)).containsExactly("a", "b");
    }

    @Test
    void theExceptionOfANestedMethodReachesTheCaller() {
        Exception declined = new Exception("declined");
        assertThatThrownBy(() -> shop.run(() -> shop.run(() -> {
                    throw declined;
                })))
                .isSameAs(declined);
    }

    @Test
    void anUnfinishedFutureFailsWithAdviceThatWorks() {
        assertThatThrownBy(shop::unfinished)
                .hasMessageContainingAll("may have committed outside the transaction", "Concordat.propagate");

        decline(() -> CompletableFuture.runAsync(Concordat.propagate(() -> H2.insert(source, "declined")))
                .join());
        assertThat(H2.rows(source)).isEmpty();
    }

    @Test
    void aFailedFutureRollsBack() {
        assertThatThrownBy(
                        () -> shop.failAfter(() -> annotated.save("declined")).join())
                .hasRootCauseMessage("declined");
        assertThat(H2.rows(source)).isEmpty();
    }

    @Test
    void onlyAListedExceptionCommits() {
        decline(() -> annotated.save("declined"));
        assertThatThrownBy(() -> shop.run(() -> {
                    annotated.save("kept");
                    throw new IOException();
                }))
                .isInstanceOf(IOException.class);
        assertThat(H2.rows(source)).containsExactly("kept");
    }

    @Test
    void aSuspensionFailsTheRunUnlessItIsReadOnly() throws Exception {
        for (Runnable method : List.<Runnable>of(annotated::requiresNew, annotated::notSupported)) {
            assertThatThrownBy(() -> shop.run(method::run))
                    .isInstanceOf(ConcordatException.RollbackOnly.class)
                    .hasMessageContaining("concordat.suspension=join");
        }

        shop.run(() -> annotated.required(() -> {
            H2.insert(source, "order");
            annotated.readApart(() -> H2.rows(source));
        }));
        assertThat(H2.rows(source)).containsExactly("order");
    }

    @Test
    void aTemplateWithNotSupportedMustBeOutside() {
        TransactionTemplate template = new TransactionTemplate(manager);
        template.setPropagationBehavior(TransactionDefinition.PROPAGATION_NOT_SUPPORTED);
        Runnable audit = () -> template.executeWithoutResult(status -> H2.insert(source, "audit"));

        assertThatThrownBy(() -> shop.run(() -> annotated.required(audit))).hasMessageContaining("Concordat.outside");
        decline(() -> annotated.required(() -> Concordat.outside(audit::run)));
        assertThat(H2.rows(source)).containsExactly("audit");
    }

    @Test
    void aTemplateThatWouldCommitAloneIsRefusedWithoutAnOuterTransaction() throws Exception {
        assertThat(manager).isInstanceOf(JpaTransactionManager.class);
        for (Propagation mode : List.of(Propagation.REQUIRES_NEW, Propagation.NOT_SUPPORTED)) {
            TransactionTemplate template = new TransactionTemplate(manager);
            template.setPropagationBehavior(mode.value());
            List<String> ran = new ArrayList<>();
            Runnable audit = () -> template.executeWithoutResult(status -> {
                ran.add("audit");
                H2.insert(source, mode.name());
            });

            assertThatThrownBy(() -> shop.run(() -> assertThatThrownBy(audit::run)))
                    .isInstanceOf(ConcordatException.RollbackOnly.class)
                    .hasMessageContainingAll(mode.name(), "Concordat.outside");
            assertThat(ran).isEmpty();

            decline(() -> Concordat.outside(audit::run));
            template.setReadOnly(true);
            shop.run(() -> template.execute(status -> H2.rows(source)));
        }
        assertThat(H2.rows(source)).containsExactlyInAnyOrder("REQUIRES_NEW", "NOT_SUPPORTED");
    }

    @Test
    void aMethodThatBeginsTheRunMayHaveRequiresNew() {
        annotated.ownRun(() -> H2.insert(source, "order"));
        assertThat(H2.rows(source)).containsExactly("order");
    }

    @Test
    void dsTransactionalIsRefusedOnlyInARun() {
        List<String> ran = new ArrayList<>();
        Runnable call = () -> annotated.dynamic(() -> ran.add("work"));
        assertThatThrownBy(() -> shop.run(() -> assertThatThrownBy(call::run)))
                .isInstanceOf(ConcordatException.RollbackOnly.class)
                .hasMessageContainingAll("Annotated.dynamic", "@DSTransactional");
        assertThat(ran).isEmpty();

        call.run();
        decline(() -> Concordat.outside(call::run));
        assertThat(ran).hasSize(2);
    }

    @Test
    void aRollbackCountsEvenIfItsTransactionTookNoConnection() {
        JdbcTransactionManager lazy = new JdbcTransactionManager(new LazyConnectionDataSourceProxy(source));
        lazy.addListener(new LocalTransactions(SuspensionMode.REFUSE, List.of(), task -> task));
        assertThatThrownBy(() -> shop.run(() -> new TransactionTemplate(lazy).executeWithoutResult(status -> {
                    Concordat.addPayload("kv", "{}");
                    status.setRollbackOnly();
                })))
                .hasMessageContaining("would still commit");
    }

    @Test
    void theCacheServesAReaderButKeepsNoUncommittedValue() throws Exception {
        shop.run(() -> annotated.cached("key", "old"));
        decline(() -> {
            assertThat(annotated.cached("key", "miss")).isEqualTo("old");
            annotated.required(() -> annotated.update("unflushed", "new"));
            annotated.save("order");
            assertThat(annotated.cached("key", "new")).isEqualTo("new");
        });

        assertThat(annotated.cached("key", "old")).isEqualTo("old");
        assertThat(annotated.cached("unflushed", "miss")).isEqualTo("miss");
    }

    @Test
    void aCacheFromBeforeTheRunKeepsItsClassAndTakesPart(@Autowired CacheManager caches) {
        ConcurrentMapCache cache = (ConcurrentMapCache) caches.getCache("held");
        cache.put("kept", "old");
        decline(() -> {
            annotated.save("order");
            cache.put("uncommitted", "new");
        });
        assertThat(cache.getNativeCache()).containsOnlyKeys("kept");
        assertThatThrownBy(() -> shop.run(() -> annotated.required(() -> cache.putIfAbsent("kept", "new"))))
                .hasMessageContaining("Concordat.outside");

        decline(() -> annotated.required(() -> Concordat.outside(() -> cache.putIfAbsent("lock", "taken"))));
        assertThat(cache.getNativeCache()).containsKey("lock");
    }

    @Test
    void afterCompletionHearsOfNoLocalCommitUnlessItIsListedAsCleanup() throws Exception {
        List<Integer> heard = new ArrayList<>();
        TransactionSynchronization hook = new TransactionSynchronization() {
            @Override
            public void afterCompletion(int status) {
                heard.add(status);
            }
        };
        Runnable register = () -> TransactionSynchronizationManager.registerSynchronization(hook);
        assertThatThrownBy(() -> shop.run(() -> annotated.required(register)))
                .hasMessageContaining("cleanup-synchronizations");

        JdbcTransactionManager listed = new JdbcTransactionManager(source);
        listed.addListener(new LocalTransactions(
                SuspensionMode.REFUSE, List.of(hook.getClass().getName()), task -> task));
        shop.run(() -> new TransactionTemplate(listed).executeWithoutResult(status -> register.run()));
        assertThat(heard)
                .containsExactly(
                        TransactionSynchronization.STATUS_ROLLED_BACK, TransactionSynchronization.STATUS_COMMITTED);
    }

    @Test
    void aCommitThatSpringReportsToNoListenerLeavesNothingOnTheThread() throws Exception {
        TransactionSynchronization veto = new TransactionSynchronization() {
            @Override
            public void beforeCommit(boolean readOnly) {
                throw new IllegalTransactionStateException("vetoed");
            }
        };
        assertThatThrownBy(() -> shop.run(() ->
                        annotated.required(() -> TransactionSynchronizationManager.registerSynchronization(veto))))
                .hasMessage("vetoed");

        shop.run(() -> annotated.save("next"));
        assertThat(H2.rows(source)).containsExactly("next");
    }
}
