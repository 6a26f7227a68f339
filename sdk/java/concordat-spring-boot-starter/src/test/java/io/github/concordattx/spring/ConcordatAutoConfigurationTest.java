package io.github.concordattx.spring;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import com.zaxxer.hikari.HikariDataSource;
import io.github.concordattx.Concordat;
import io.github.concordattx.ConcordatException;
import io.github.concordattx.OutgoingCall;
import io.github.concordattx.TestMode;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.concurrent.atomic.AtomicInteger;
import javax.sql.DataSource;
import org.junit.jupiter.api.Test;
import org.springframework.beans.factory.InitializingBean;
import org.springframework.boot.autoconfigure.AutoConfigurations;
import org.springframework.boot.test.context.runner.ApplicationContextRunner;
import org.springframework.core.task.TaskDecorator;
import org.springframework.jdbc.datasource.DriverManagerDataSource;
import org.springframework.mock.web.MockHttpServletRequest;
import org.springframework.mock.web.MockHttpServletResponse;

class ConcordatAutoConfigurationTest {
    private final ApplicationContextRunner runner =
            new ApplicationContextRunner().withConfiguration(AutoConfigurations.of(ConcordatAutoConfiguration.class));

    private static boolean isWrapped(DataSource source) {
        return source instanceof BeanProxies.Intercepted;
    }

    static class Pool extends DriverManagerDataSource {
        Pool() {
            super("jdbc:h2:mem:");
        }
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

    record Migration(DataSource source) implements InitializingBean {
        @Override
        public void afterPropertiesSet() throws SQLException {
            try (Connection connection = source.getConnection();
                    Statement statement = connection.createStatement()) {
                statement.execute("CREATE TABLE t (n int)");
            }
        }
    }

    @Test
    void aStrictDataSourceAllowsMigrations() {
        runner.withBean("dataSource", Pool.class, Pool::new)
                .withBean(Migration.class)
                .withPropertyValues("concordat.data-sources.dataSource.strict=true")
                .run(context -> assertThatThrownBy(context.getBean(Migration.class)::afterPropertiesSet)
                        .hasCauseInstanceOf(ConcordatException.NoTransaction.class));
    }

    @Test
    void aMisspelledDataSourceStopsTheStart() {
        runner.withBean("dataSource", Pool.class, Pool::new)
                .withPropertyValues("concordat.data-sources.main.strict=true")
                .run(context -> assertThat(context).getFailure().hasMessageContaining("there are [dataSource]"));
    }

    @Test
    void theApplicationsTaskDecoratorStaysTheOnlyOneAndGuards() {
        AtomicInteger decorated = new AtomicInteger();
        TaskDecorator own = task -> {
            decorated.incrementAndGet();
            return task;
        };
        runner.withBean(TaskDecorator.class, () -> own)
                .run(context -> new TestMode()
                        .client()
                        .transaction()
                        .run(() -> assertThatThrownBy(
                                        context.getBean(TaskDecorator.class).decorate(OutgoingCall::begin)::run)
                                .hasMessageContaining("another thread")));
        assertThat(decorated).hasValue(1);
    }

    @Test
    void aMissingClusterDoesNotTurnOnTheTestMode() {
        runner.run(context -> assertThatThrownBy(
                        () -> context.getBean(Concordat.class).transaction().run(() -> {}))
                .hasMessageContaining("CONCORDAT_HTTP_NODES"));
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
                            .concordatFilter(context.getBean(ConcordatProperties.class))
                            .getFilter()
                            .doFilter(new MockHttpServletRequest("HEAD", "//seats/"), response, (req, res) -> {});
                    assertThat(response.getStatus()).isEqualTo(400);
                });
    }

    @Test
    void theTokenIsNotPrinted() {
        runner.withPropertyValues("concordat.token=secret")
                .run(context -> assertThat(
                                context.getBean(ConcordatProperties.class).toString())
                        .doesNotContain("secret"));
    }
}
