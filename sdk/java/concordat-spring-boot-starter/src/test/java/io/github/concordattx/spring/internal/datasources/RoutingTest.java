package io.github.concordattx.spring.internal.datasources;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import com.baomidou.dynamic.datasource.DynamicRoutingDataSource;
import com.baomidou.dynamic.datasource.ds.ItemDataSource;
import com.baomidou.dynamic.datasource.toolkit.DynamicDataSourceContextHolder;
import io.github.concordattx.Callers;
import io.github.concordattx.Concordat;
import io.github.concordattx.ConcordatDataSource;
import io.github.concordattx.IncomingRequest;
import io.github.concordattx.OutgoingCall;
import io.github.concordattx.Route;
import io.github.concordattx.TestMode;
import io.github.concordattx.Transaction;
import io.github.concordattx.spring.ConcordatAutoConfiguration;
import io.github.concordattx.spring.ConcordatTransaction;
import io.github.concordattx.spring.H2;
import io.github.concordattx.spring.internal.support.ConcordatProperties.SuspensionMode;
import io.github.concordattx.spring.internal.transactions.LocalTransactions;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import javax.sql.DataSource;
import org.junit.jupiter.api.Test;
import org.springframework.boot.autoconfigure.AutoConfigurations;
import org.springframework.boot.test.context.runner.ApplicationContextRunner;
import org.springframework.context.ApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.jdbc.datasource.AbstractDataSource;
import org.springframework.jdbc.datasource.DelegatingDataSource;
import org.springframework.jdbc.datasource.LazyConnectionDataSourceProxy;
import org.springframework.jdbc.datasource.lookup.AbstractRoutingDataSource;
import org.springframework.jdbc.support.JdbcTransactionManager;
import org.springframework.transaction.annotation.EnableTransactionManagement;
import org.springframework.transaction.annotation.Propagation;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.transaction.support.TransactionTemplate;

class RoutingTest {
    private final ApplicationContextRunner runner = new ApplicationContextRunner()
            .withConfiguration(AutoConfigurations.of(ConcordatAutoConfiguration.class))
            .withBean(TestMode.class);
    private final Transaction transaction = new TestMode().client().transaction();
    private final DataSource a = new H2();
    private final DataSource b = new H2();
    private String tenant = "a";

    class Router extends AbstractRoutingDataSource {
        final Map<Object, Object> targets = new HashMap<>(Map.of("a", a));

        Router() {
            setTargetDataSources(targets);
            setDefaultTargetDataSource(a);
        }

        @Override
        protected Object determineCurrentLookupKey() {
            return tenant;
        }
    }

    class UnknownRouter extends AbstractDataSource {
        private final Map<String, DataSource> targets;

        UnknownRouter(DataSource first, DataSource second) {
            targets = Map.of("a", first, "b", second);
        }

        @Override
        public Connection getConnection() throws SQLException {
            return targets.get(tenant).getConnection();
        }

        @Override
        public Connection getConnection(String user, String password) throws SQLException {
            return getConnection();
        }
    }

    private void insertForEachTenant(DataSource router, String value) {
        for (String name : List.of("a", "b")) {
            tenant = name;
            H2.insert(router, value + " " + name);
        }
    }

    private void assertRoutesAndTakesPart(DataSource router) {
        insertForEachTenant(router, "outside");
        transaction.run(() -> insertForEachTenant(router, "committed"));
        assertThatThrownBy(() -> transaction.run(() -> {
                    insertForEachTenant(router, "rolled back");
                    Concordat.setRollbackOnly("declined");
                }))
                .hasMessageContaining("declined");

        assertThat(H2.rows(a)).containsExactly("committed a", "outside a");
        assertThat(H2.rows(b)).containsExactly("committed b", "outside b");
    }

    @Test
    void aTenantCanBeAddedToTheRoutersMap() {
        runner.withBean(Router.class, Router::new).run(context -> {
            Router router = context.getBean(Router.class);
            router.targets.put("b", b);
            router.afterPropertiesSet();
            assertRoutesAndTakesPart(router);
        });
    }

    @Test
    void thePoolsOfDynamicDatasourceTakePartAlsoIfTheyAreAddedLater() {
        DataSource fromProperties = new ItemDataSource("a", a, a, false, false, null);
        runner.withBean(
                        DynamicRoutingDataSource.class,
                        () -> new DynamicRoutingDataSource(List.of(() -> Map.of("a", fromProperties))))
                .run(context -> {
                    DynamicRoutingDataSource router = context.getBean(DynamicRoutingDataSource.class);
                    router.addDataSource("b_1", b); // The name puts this pool in group b.

                    assertRoutesAndTakesPart(new DelegatingDataSource(router) {
                        @Override
                        public Connection getConnection() throws SQLException {
                            DynamicDataSourceContextHolder.push(tenant);
                            try {
                                return super.getConnection();
                            } finally {
                                DynamicDataSourceContextHolder.poll();
                            }
                        }
                    });
                });
    }

    @Test
    void theTargetsOfARouterBehindALazyProxyCanBeReplaced() {
        Router router = new Router();
        router.afterPropertiesSet();
        runner.withBean(DataSource.class, () -> new LazyConnectionDataSourceProxy(router))
                .run(context -> {
                    router.setTargetDataSources(Map.of("a", a, "b", new DelegatingDataSource(b)));
                    router.afterPropertiesSet();
                    assertRoutesAndTakesPart(context.getBean(DataSource.class));
                });
    }

    @Test
    void anUnknownRouterIsRefusedOnlyInATransaction() {
        runner.withBean(DataSource.class, () -> new UnknownRouter(a, b)).run(context -> {
            DataSource router = context.getBean(DataSource.class);
            insertForEachTenant(router, "outside");
            assertThatThrownBy(() -> transaction.run(() -> insertForEachTenant(router, "inside")))
                    .hasMessageContaining("wrap the pools behind it");
            assertThat(H2.rows(a)).containsExactly("outside a");
        });
    }

    @Test
    void anUnknownRouterWorksOverWrappedPools() {
        runner.withBean(
                        DataSource.class,
                        () -> new UnknownRouter(
                                ConcordatDataSource.ofAnyDatabase(a), ConcordatDataSource.ofAnyDatabase(b)))
                .run(context -> assertRoutesAndTakesPart(context.getBean(DataSource.class)));
    }

    @Test
    void aCommitHookKeepsItsTenant() {
        runner.withBean(Router.class, Router::new).run(context -> {
            Router router = context.getBean(Router.class);
            router.targets.put("b", b);
            router.afterPropertiesSet();
            JdbcTransactionManager manager = new JdbcTransactionManager(router);
            manager.addListener(new LocalTransactions(SuspensionMode.REFUSE, List.of(), task -> task));
            TransactionSynchronization hook = new TransactionSynchronization() {
                @Override
                public void afterCommit() {
                    H2.insert(router, "hook");
                }
            };

            transaction.run(() -> {
                tenant = "b";
                new TransactionTemplate(manager)
                        .executeWithoutResult(
                                status -> TransactionSynchronizationManager.registerSynchronization(hook));
                tenant = null;
            });
        });
        assertThat(H2.rows(b)).containsExactly("hook");
    }

    @Test
    void aRoutersPoolThatCannotTakePartIsRefusedOnlyInATransaction() {
        DynamicRoutingDataSource dynamic = new DynamicRoutingDataSource(List.of(() -> Map.of("master", b)));
        for (DataSource bean : List.of(dynamic, new Router())) {
            new ApplicationContextRunner()
                    .withConfiguration(AutoConfigurations.of(ConcordatAutoConfiguration.class))
                    .withBean(DataSource.class, () -> bean)
                    .withBean(Migration.class)
                    .run(context -> {
                        DataSource router = context.getBean(DataSource.class);
                        List<String> header = List.of(Callers.header());
                        IncomingRequest request = Callers.SERVICE.join(
                                Route.ACCEPT,
                                "GET",
                                "/",
                                name -> name.equals(OutgoingCall.TRANSACTION) ? header : List.of());

                        request.run(() -> {
                            Concordat.outside(() -> H2.insert(router, "local"));
                            assertThatThrownBy(() -> H2.insert(router, "inside"))
                                    .hasStackTraceContaining("H2 cannot take part");
                        });
                        assertThat(request.finish(200).receipts()).startsWith("failed rollback-only");
                        assertThat(H2.rows(router)).containsExactly("local", "migration");
                    });
        }
    }

    static class Migration {
        Migration(DataSource source) {
            H2.insert(source, "migration");
        }
    }

    @EnableTransactionManagement
    static class Propagations {
        @Bean
        static JdbcTransactionManager manager(DataSource source) {
            return new JdbcTransactionManager(source);
        }

        @Transactional
        public void required(Runnable work) {
            work.run();
        }

        @Transactional(propagation = Propagation.REQUIRES_NEW)
        public void requiresNew(Runnable work) {
            work.run();
        }

        @ConcordatTransaction
        @Transactional(propagation = Propagation.REQUIRES_NEW)
        public void withBothAnnotations(Runnable work) {
            work.run();
        }

        @Transactional(propagation = Propagation.NOT_SUPPORTED)
        public void notSupported(Runnable work) {
            work.run();
        }
    }

    /** Suspends a transaction in the first database to reach the second, as applications do with {@code @DS}. */
    private void insertInBoth(ApplicationContext context, String value) {
        Propagations methods = context.getBean(Propagations.class);
        DataSource router = context.getBean(DataSource.class);

        tenant = "a";
        methods.required(() -> {
            H2.insert(router, value);
            tenant = "b";
            methods.requiresNew(() -> H2.insert(router, value + " 1"));
            methods.notSupported(() -> H2.insert(router, value + " 2"));
        });
    }

    @Test
    void aSuspensionReachesAnotherDatabaseAndTakesPartAsItsErrorAdvises() {
        String advice = "concordat.suspension=join";
        Router router = new Router();
        router.targets.put("b", b);
        ApplicationContextRunner application =
                runner.withBean(Router.class, () -> router).withUserConfiguration(Propagations.class);

        application.run(context -> assertThatThrownBy(() -> transaction.run(() -> insertInBoth(context, "refused")))
                .hasMessageContaining(advice));
        application.withPropertyValues(advice).run(context -> {
            transaction.run(() -> insertInBoth(context, "committed"));
            assertThatThrownBy(() -> transaction.run(() -> {
                        insertInBoth(context, "rolled back");
                        Concordat.setRollbackOnly("declined");
                    }))
                    .hasMessageContaining("declined");
        });

        assertThat(H2.rows(a)).containsExactly("committed");
        assertThat(H2.rows(b)).containsExactly("committed 1", "committed 2");
    }

    @Test
    void aSuspensionThatJoinsCannotOverlapAWriterOfItsDatabase() {
        runner.withBean(DataSource.class, () -> a)
                .withUserConfiguration(Propagations.class)
                .withPropertyValues("concordat.suspension=join")
                .run(context -> assertThatThrownBy(() -> transaction.run(() -> insertInBoth(context, "refused")))
                        .hasMessageEndingWith("[transactions-overlap]"));
        assertThat(H2.rows(a)).isEmpty();
    }

    @Test
    void aSuspensionCommitsAloneOnlyWithoutConcordatTransaction() {
        ApplicationContextRunner application = runner.withBean(DataSource.class, () -> a)
                .withUserConfiguration(Propagations.class)
                .withBean(Concordat.class, () -> new TestMode().client())
                .withPropertyValues("concordat.suspension=commit-alone");

        application.run(context -> {
            Propagations methods = context.getBean(Propagations.class);
            DataSource source = context.getBean(DataSource.class);
            Runnable refused = () -> methods.withBothAnnotations(() -> H2.insert(source, "refused"));
            Runnable asAdvised = () -> {
                Concordat.outside(() -> methods.requiresNew(() -> H2.insert(source, "audit")));
                throw new IllegalStateException("declined");
            };

            assertThatThrownBy(() -> transaction.run(() -> methods.required(refused)))
                    .hasMessageContaining("remove any @ConcordatTransaction");
            assertThatThrownBy(() -> transaction.run(() -> methods.required(asAdvised)))
                    .hasMessage("declined");
        });
        assertThat(H2.rows(a)).containsExactly("audit");
    }

    @Test
    void aPropertyVouchesForAnUnknownPool() {
        runner.withBean("pool", DataSource.class, () -> new UnknownRouter(a, a))
                .withPropertyValues("concordat.data-sources.pool.plain-pool=true")
                .run(context -> transaction.run(() -> H2.insert(context.getBean(DataSource.class), "x")));
        assertThat(H2.rows(a)).containsExactly("x");
    }
}
