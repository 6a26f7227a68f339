package io.github.concordattx.spring;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import com.zaxxer.hikari.HikariDataSource;
import com.zaxxer.hikari.metrics.IMetricsTracker;
import io.github.concordattx.Callers;
import io.github.concordattx.Concordat;
import io.github.concordattx.ConcordatException;
import io.github.concordattx.OutgoingCall;
import io.github.concordattx.TestMode;
import io.github.concordattx.Transaction;
import io.github.concordattx.spring.internal.server.ServerThreads;
import io.github.concordattx.spring.internal.server.ServiceConfiguration;
import io.github.concordattx.spring.internal.server.ServletConfiguration;
import io.github.concordattx.spring.internal.support.BeanProxies;
import io.github.concordattx.spring.internal.support.ConcordatProperties;
import io.github.concordattx.spring.internal.support.TestModeConfiguration;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicInteger;
import javax.sql.DataSource;
import org.junit.jupiter.api.Test;
import org.springframework.beans.factory.InitializingBean;
import org.springframework.boot.autoconfigure.AutoConfigurations;
import org.springframework.boot.autoconfigure.aop.AopAutoConfiguration;
import org.springframework.boot.test.context.runner.ApplicationContextRunner;
import org.springframework.boot.test.context.runner.ReactiveWebApplicationContextRunner;
import org.springframework.boot.test.context.runner.WebApplicationContextRunner;
import org.springframework.cache.concurrent.ConcurrentMapCacheManager;
import org.springframework.context.annotation.Bean;
import org.springframework.core.OverridingClassLoader;
import org.springframework.core.env.SystemEnvironmentPropertySource;
import org.springframework.core.task.TaskDecorator;
import org.springframework.jdbc.datasource.DriverManagerDataSource;
import org.springframework.jdbc.support.JdbcTransactionManager;
import org.springframework.mock.env.MockEnvironment;
import org.springframework.mock.web.MockHttpServletRequest;
import org.springframework.mock.web.MockHttpServletResponse;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.annotation.Propagation;
import org.springframework.transaction.jta.JtaTransactionManager;
import org.springframework.transaction.support.TransactionTemplate;

class ConcordatAutoConfigurationTest {
    private final ApplicationContextRunner runner =
            new ApplicationContextRunner().withConfiguration(AutoConfigurations.of(ConcordatAutoConfiguration.class));

    private static boolean isWrapped(DataSource source) {
        return source instanceof BeanProxies.Intercepted;
    }

    static class Pool extends DriverManagerDataSource {
        Pool() {
            super("jdbc:postgresql:shop");
        }
    }

    @Test
    void ignoresWhiteSpaceInItsVariables() {
        Map<String, Object> variables = Map.of(
                "CONCORDAT_HTTP_NODES", "HTTPS://n1:7201 https://n2:7201,\r",
                "CONCORDAT_TOKEN", "token\n",
                "CONCORDAT_CA", "ca.pem\r",
                "CONCORDAT_SIGNING_KEYS", "k".repeat(32) + "\n");
        runner.withInitializer(context -> context.getEnvironment()
                        .getPropertySources()
                        .addFirst(new SystemEnvironmentPropertySource("test-systemEnvironment", variables)))
                .run(context -> assertThat(context.getBean(Concordat.class))
                        .extracting("coordinator.cluster")
                        .extracting("nodes", "token", "caPath")
                        .map(Object::toString)
                        .containsExactly("[https://n1:7201, https://n2:7201]", "token", "ca.pem"));
    }

    @Test
    void wrapsEveryDataSourceAndKeepsItsClass() {
        runner.withBean("first", HikariDataSource.class, HikariDataSource::new)
                .withBean("second", Pool.class, Pool::new)
                .withBean("reports", Pool.class, Pool::new)
                .withPropertyValues("concordat.data-sources.reports.enabled=false")
                .run(context -> {
                    assertThat(isWrapped(context.getBean(HikariDataSource.class)))
                            .isTrue();
                    assertThat(isWrapped(context.getBean("second", Pool.class))).isTrue();
                    assertThat(isWrapped(context.getBean("reports", Pool.class)))
                            .isFalse();
                });
    }

    @Test
    void metricsThatAreInstalledOnAWrappedPoolSeeEveryCheckout() {
        AtomicInteger checkouts = new AtomicInteger();
        IMetricsTracker tracker = new IMetricsTracker() {
            @Override
            public void recordConnectionAcquiredNanos(long nanos) {
                checkouts.incrementAndGet();
            }
        };

        runner.withBean(HikariDataSource.class, HikariDataSource::new).run(context -> {
            HikariDataSource pool = context.getBean(HikariDataSource.class);
            pool.setDataSource(new H2());
            pool.setMetricsTrackerFactory((name, stats) -> tracker);

            H2.insert(pool, "outside");
            assertThat(checkouts).hasValue(1);
            new TestMode().client().transaction().run(() -> H2.insert(pool, "inside"));
            assertThat(checkouts).hasValue(2);
        });
    }

    static final class FinalPool extends Pool {}

    static class FinalMethod extends Pool {
        @Override
        public final Connection getConnection() throws SQLException {
            return super.getConnection();
        }
    }

    static final class FinalCaches extends ConcurrentMapCacheManager {}

    @SuppressWarnings("serial")
    static final class FinalManager extends JdbcTransactionManager {
        FinalManager() {
            super(new H2());
        }
    }

    static class ManagerByInterface {
        @Bean
        PlatformTransactionManager manager() {
            return new FinalManager();
        }
    }

    @Test
    void aFinalTransactionManagerRefusesATemplateThatWouldCommitAlone() {
        Transaction transaction = new TestMode().client().transaction();
        runner.withUserConfiguration(ManagerByInterface.class).run(context -> {
            TransactionTemplate template = new TransactionTemplate(context.getBean(PlatformTransactionManager.class));
            for (Propagation mode : List.of(Propagation.REQUIRES_NEW, Propagation.NOT_SUPPORTED)) {
                template.setPropagationBehavior(mode.value());
                assertThatThrownBy(() -> transaction.run(() -> template.executeWithoutResult(_ -> {})))
                        .hasMessageContaining(mode.name());
                transaction.run(() -> Concordat.outside(() -> template.executeWithoutResult(_ -> {})));
            }
        });
    }

    record FinalDecorator() implements TaskDecorator {
        @Override
        public Runnable decorate(Runnable task) {
            return task;
        }
    }

    @Test
    void aBeanOfAFinalClassStopsTheStartUnlessItIsDeclaredWithItsInterface() {
        Transaction transaction = new TestMode().client().transaction();
        for (Class<?> type : List.of(
                FinalPool.class, FinalMethod.class, FinalCaches.class, FinalDecorator.class, FinalManager.class)) {
            runner.withBean("mine", type)
                    .run(context ->
                            assertThat(context).getFailure().hasMessageContainingAll("the bean mine", "@Bean method"));
        }

        runner.withUserConfiguration(ByClass.class)
                .run(context -> assertThat(context).hasFailed());
        runner.withUserConfiguration(ByClass.class)
                .withPropertyValues("concordat.data-sources.pool.enabled=false")
                .run(context -> assertThat(context).hasSingleBean(FinalPool.class));
        runner.withUserConfiguration(ByInterface.class)
                .run(context -> transaction.run(() ->
                        assertThat(isWrapped(context.getBean(DataSource.class))).isTrue()));
    }

    static class ByClass {
        @Bean
        FinalPool pool() {
            return new FinalPool();
        }
    }

    static class ByInterface {
        @Bean
        DataSource pool() {
            return new FinalPool();
        }
    }

    @Test
    void anyApplicationNameBecomesAServiceName() {
        MockEnvironment environment = new MockEnvironment();
        assertThat(ServiceConfiguration.applicationName(environment)).isNull();

        environment.setProperty("spring.application.name", "Pet Clinic/" + "x".repeat(100));
        assertThat(ServiceConfiguration.applicationName(environment))
                .startsWith("Pet-Clinic-x")
                .hasSize(64);
    }

    @Test
    void virtualThreadsHaveNoLimit() {
        MockEnvironment environment = new MockEnvironment().withProperty("server.tomcat.threads.max", "4");
        assertThat(ServerThreads.count(environment)).isEqualTo(4);

        environment.setProperty("spring.threads.virtual.enabled", "true");
        assertThat(ServerThreads.count(environment)).isEqualTo(Integer.MAX_VALUE);
    }

    record Migration(DataSource source) implements InitializingBean {
        @Override
        public void afterPropertiesSet() throws SQLException {
            try (Connection connection = source.getConnection();
                    Statement statement = connection.createStatement()) {
                statement.execute("CREATE TABLE u (n int)");
            }
        }
    }

    @Test
    void aStrictDataSourceAllowsMigrations() {
        runner.withBean("dataSource", H2.class, H2::new)
                .withBean(TestMode.class)
                .withBean(Migration.class)
                .withPropertyValues("concordat.data-sources.dataSource.strict=true")
                .run(context -> assertThatThrownBy(context.getBean(Migration.class)::afterPropertiesSet)
                        .hasCauseInstanceOf(ConcordatException.NoTransaction.class));
    }

    @Test
    void anUnsupportedDatabaseStopsTheStartUnlessItIsDeclared() {
        ApplicationContextRunner withH2 = runner.withBean("reports", H2.class, H2::new);
        withH2.run(context -> assertThat(context).getFailure().hasMessageContainingAll("reports", "jdbc:h2:"));

        withH2.withPropertyValues("concordat.data-sources.reports.enabled=false")
                .run(context -> assertThat(context).hasNotFailed());
        withH2.withUserConfiguration(TestModeConfiguration.class)
                .run(context -> assertThat(context).hasNotFailed());
    }

    @Test
    void aRouteThatTakesPartNeedsAKeyOutsideTestsAndBuildSteps() {
        WebApplicationContextRunner web = new WebApplicationContextRunner()
                .withConfiguration(AutoConfigurations.of(ConcordatAutoConfiguration.class))
                .withPropertyValues("concordat.signing-keys=", "concordat.routes[0].paths=/seats");
        web.withPropertyValues("concordat.routes[0].incoming=ignore")
                .run(context -> assertThat(context).hasNotFailed());

        WebApplicationContextRunner service = web.withPropertyValues("concordat.routes[0].incoming=accept");
        service.run(context -> assertThat(context).getFailure().hasMessageContaining("CONCORDAT_SIGNING_KEYS"));

        service.withUserConfiguration(TestModeConfiguration.class)
                .run(context -> assertThat(context).hasNotFailed());

        // Spring already cached this property in the runs above, so setting it does not exit the JVM.
        service.withSystemProperties("spring.context.exit=onRefresh")
                .run(context -> assertThat(context).hasNotFailed());
    }

    @Test
    void aWebFluxServerStopsTheStartUnlessItIgnoresTransactions() {
        var reactive = new ReactiveWebApplicationContextRunner()
                .withConfiguration(AutoConfigurations.of(ConcordatAutoConfiguration.class));
        var ignoring = reactive.withPropertyValues("concordat.service.incoming=ignore");
        var requiring = reactive.withPropertyValues("concordat.service.incoming=require");
        var withRoute =
                ignoring.withPropertyValues("concordat.routes[0].paths=/seats", "concordat.routes[0].incoming=accept");

        for (var refused : List.of(reactive, requiring, withRoute)) {
            refused.run(context -> assertThat(context)
                    .getFailure()
                    .hasMessageContainingAll("WebFlux", "Spring MVC", "concordat.service.incoming=ignore"));
        }
        ignoring.run(context -> assertThat(context).hasNotFailed());
    }

    @Test
    void aJtaManagerStopsTheStart() {
        runner.withBean("transactionManager", PlatformTransactionManager.class, JtaTransactionManager::new)
                .run(context -> assertThat(context)
                        .getFailure()
                        .hasMessageContainingAll("the bean transactionManager belongs to JTA", "from-jta.md"));
    }

    static class Suspending {
        @ConcordatTransaction
        public void pay(int amount, kotlin.coroutines.Continuation<Object> continuation) {}
    }

    @Test
    void anAnnotatedSuspendFunctionStopsTheStart() {
        runner.withBean(Suspending.class)
                .run(context -> assertThat(context)
                        .getFailure()
                        .hasMessageContainingAll("a suspend function", "Suspending.pay"));
    }

    static class Private {
        @ConcordatTransaction
        @SuppressWarnings("UnusedMethod")
        private void pay() {}
    }

    static class InheritsPrivate extends Private {}

    static class Static {
        @ConcordatTransaction
        public static void pay() {}
    }

    static class Final {
        @ConcordatTransaction
        public final void pay() {}
    }

    static class FinalWithInterface implements Runnable {
        @Override
        @ConcordatTransaction
        public final void run() {}
    }

    @ConcordatTransaction
    static class WithHelpers {
        public void pay() {
            check();
        }

        private void check() {}

        static void format() {}
    }

    @Test
    void anAnnotationThatSpringCannotApplyStopsTheStart() {
        ApplicationContextRunner proxying = runner.withConfiguration(AutoConfigurations.of(AopAutoConfiguration.class));
        Map.of(
                        Private.class, "Private.pay is private",
                        InheritsPrivate.class, "Private.pay is private",
                        Static.class, "Static.pay is static",
                        Final.class, "Final.pay is final",
                        FinalWithInterface.class, "FinalWithInterface.run is final")
                .forEach((type, problem) -> proxying.withBean(type)
                        .run(context -> assertThat(context).getFailure().hasMessageContaining(problem)));

        proxying.withBean(WithHelpers.class).run(context -> assertThat(context).hasNotFailed());
        proxying.withPropertyValues("spring.aop.proxy-target-class=false")
                .withBean(FinalWithInterface.class)
                .run(context -> assertThat(context).hasNotFailed());
    }

    static class Checkout {
        @ConcordatTransaction(timeout = "${timeout:10s}", deadline = "${deadline:30s}")
        public void pay() {}
    }

    @ConcordatTransaction(maxRetries = -1)
    static class AnnotatedClass {
        public void pay() {}
    }

    @Test
    void anInvalidOptionOfTheAnnotationStopsTheStart() {
        ApplicationContextRunner eager = runner.withBean(Checkout.class);
        ApplicationContextRunner lazy =
                runner.withBean("checkout", Checkout.class, Checkout::new, bean -> bean.setLazyInit(true));

        for (ApplicationContextRunner shop : List.of(eager, lazy)) {
            shop.withPropertyValues("timeout=300s")
                    .run(context -> assertThat(context)
                            .getFailure()
                            .hasMessageContainingAll("Checkout.pay", "timeout must be 1 ms to 60 s"));
            shop.withPropertyValues("timeout=60s")
                    .run(context -> assertThat(context).hasNotFailed());
        }
        for (String invalid : List.of("timeout=soon", "timeout=${missing}", "deadline=0s")) {
            eager.withPropertyValues(invalid)
                    .run(context -> assertThat(context).getFailure().hasMessageContaining("Checkout.pay"));
        }
        runner.withBean(AnnotatedClass.class)
                .run(context ->
                        assertThat(context).getFailure().hasMessageContainingAll("AnnotatedClass.pay", "maxRetries"));
    }

    public static class WithOptionalDependency {
        public void use(Checkout absent) {}
    }

    @Test
    void aBeanWithAnAbsentOptionalDependencyDoesNotStopTheStart() throws ReflectiveOperationException {
        ClassLoader withoutCheckout = new OverridingClassLoader(getClass().getClassLoader()) {
            @Override
            public Class<?> loadClass(String name) throws ClassNotFoundException {
                if (name.equals(Checkout.class.getName())) {
                    throw new ClassNotFoundException(name);
                }
                return super.loadClass(name);
            }

            @Override
            protected boolean isEligibleForOverriding(String name) {
                return name.equals(WithOptionalDependency.class.getName());
            }
        };
        Class<?> type = withoutCheckout.loadClass(WithOptionalDependency.class.getName());
        assertThatThrownBy(type::getDeclaredMethods).isInstanceOf(NoClassDefFoundError.class);

        Object bean = type.getConstructor().newInstance();
        runner.withInitializer(context -> context.getBeanFactory().registerSingleton("library", bean))
                .run(context -> assertThat(context).hasNotFailed());
    }

    @Test
    void aMisspelledDataSourceStopsTheStart() {
        runner.withBean("dataSource", Pool.class, Pool::new)
                .withPropertyValues("concordat.data-sources.main.strict=true")
                .run(context -> assertThat(context).getFailure().hasMessageContaining("beans are [dataSource]"));
    }

    @Test
    void theApplicationsTaskDecoratorStaysTheOnlyOneAndGuards() {
        AtomicInteger decorated = new AtomicInteger();
        TaskDecorator own = task -> {
            decorated.incrementAndGet();
            return task;
        };
        runner.withBean(TaskDecorator.class, () -> own)
                .run(context -> assertThatThrownBy(() -> new TestMode()
                                .client()
                                .transaction()
                                .run(() -> CompletableFuture.runAsync(context.getBean(TaskDecorator.class)
                                                .decorate(OutgoingCall::begin))
                                        .join()))
                        .hasMessageEndingWith("[context-lost]"));
        assertThat(decorated).hasValue(1);
    }

    @Test
    void aMissingClusterDoesNotTurnOnTheTestMode() {
        runner.run(context -> assertThatThrownBy(
                        () -> context.getBean(Concordat.class).transaction().run(() -> {}))
                .hasMessageContaining("CONCORDAT_HTTP_NODES"));
    }

    @Test
    void testModeNeedsTheStarter() {
        ApplicationContextRunner turnedOff =
                runner.withUserConfiguration(TestModeConfiguration.class).withPropertyValues("concordat.enabled=false");
        turnedOff.run(context -> assertThat(context).getFailure().hasMessageContaining("concordat.enabled=true"));
        turnedOff
                .withPropertyValues("concordat.enabled=true")
                .run(context -> assertThat(context).hasNotFailed());
    }

    @Test
    void theStarterCanBeTurnedOff() {
        runner.withBean(Pool.class)
                .withPropertyValues("concordat.enabled=false")
                .run(context ->
                        assertThat(isWrapped(context.getBean(Pool.class))).isFalse());
    }

    @Test
    void aRouteCoversHeadAndAdditionalSlashes() {
        runner.withPropertyValues(
                        "concordat.routes[0].paths=/seats",
                        "concordat.routes[0].methods=GET",
                        "concordat.routes[0].incoming=require")
                .run(context -> {
                    MockHttpServletResponse response = new MockHttpServletResponse();
                    new ServletConfiguration()
                            .concordatFilter(Callers.SERVICE, context.getBean(ConcordatProperties.class))
                            .getFilter()
                            .doFilter(new MockHttpServletRequest("HEAD", "//seats/"), response, (req, res) -> {});
                    assertThat(response.getStatus()).isEqualTo(400);
                });
    }

    @Test
    void noRouteTakesPartUntilOneLineLetsAll() {
        runner.run(context -> assertThat(callInTransaction(context.getBean(ConcordatProperties.class)))
                .startsWith("refused"));
        runner.withPropertyValues("concordat.service.incoming=accept")
                .run(context -> assertThat(callInTransaction(context.getBean(ConcordatProperties.class)))
                        .startsWith("none"));
    }

    @Test
    void aRouteWithoutIncomingIsRejected() {
        runner.withPropertyValues("concordat.routes[0].paths=/seats")
                .run(context -> assertThatThrownBy(() -> callInTransaction(context.getBean(ConcordatProperties.class)))
                        .hasMessageContaining("incoming=require"));
    }

    /** Returns the receipts header. */
    private static String callInTransaction(ConcordatProperties properties) throws Exception {
        MockHttpServletRequest request = new MockHttpServletRequest("GET", "/seats");
        request.addHeader(OutgoingCall.TRANSACTION, Callers.header());
        MockHttpServletResponse response = new MockHttpServletResponse();

        new ServletConfiguration()
                .concordatFilter(Callers.SERVICE, properties)
                .getFilter()
                .doFilter(request, response, (req, res) -> {});
        return response.getHeader(OutgoingCall.RECEIPTS);
    }

    @Test
    void theSecretsAreNotPrinted() {
        runner.withPropertyValues("concordat.token=secret", "concordat.signing-keys=" + "secret".repeat(6))
                .run(context -> assertThat(
                                context.getBean(ConcordatProperties.class).toString())
                        .doesNotContain("secret"));
    }
}
