package app;

import io.github.concordattx.Action;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.SQLException;
import java.util.Map;
import javax.sql.DataSource;
import org.springframework.beans.factory.annotation.Qualifier;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.core.task.TaskDecorator;
import org.springframework.jdbc.datasource.DelegatingDataSource;
import org.springframework.jdbc.datasource.lookup.AbstractRoutingDataSource;

/** Two data sources that depend on the thread's tenant, as multi-tenant applications write them. */
@Configuration(proxyBeanMethods = false)
class Tenants {
    static final ThreadLocal<String> CURRENT = new ThreadLocal<>();

    static void as(String tenant, Action<Exception> steps) throws Exception {
        CURRENT.set(tenant);
        try {
            steps.run();
        } finally {
            CURRENT.remove();
        }
    }

    @Bean
    TaskDecorator passTenant() {
        return task -> {
            String tenant = CURRENT.get();
            return () -> Script.unchecked(() -> as(tenant, task::run));
        };
    }

    /** The tenant is the name of a pool. */
    @Bean(defaultCandidate = false)
    DataSource routed(@Qualifier("a") DataSource a, @Qualifier("b") DataSource b) {
        AbstractRoutingDataSource router = new AbstractRoutingDataSource() {
            @Override
            protected Object determineCurrentLookupKey() {
                return CURRENT.get();
            }
        };
        router.setTargetDataSources(Map.of("a", a, "b", b));
        router.setDefaultTargetDataSource(a);
        return router;
    }

    /** Sets the tenant at each checkout of pool a, if there is one, and never resets it. */
    @Bean(defaultCandidate = false)
    DataSource tenanted(@Qualifier("a") DataSource a) {
        return new DelegatingDataSource(a) {
            @Override
            public Connection getConnection() throws SQLException {
                Connection connection = super.getConnection();
                if (CURRENT.get() != null) {
                    try (PreparedStatement set =
                            connection.prepareStatement("SELECT set_config('app.tenant', ?, false)")) {
                        set.setString(1, CURRENT.get());
                        set.execute();
                    }
                }
                return connection;
            }
        };
    }
}
