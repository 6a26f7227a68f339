package io.github.concordattx.spring.internal.caches;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import io.github.concordattx.TestMode;
import io.github.concordattx.spring.ConcordatAutoConfiguration;
import io.github.concordattx.spring.H2;
import java.util.List;
import java.util.function.Consumer;
import javax.sql.DataSource;
import org.apache.ibatis.annotations.CacheNamespace;
import org.apache.ibatis.annotations.Select;
import org.apache.ibatis.mapping.Environment;
import org.apache.ibatis.session.Configuration;
import org.apache.ibatis.session.SqlSession;
import org.apache.ibatis.session.SqlSessionFactory;
import org.apache.ibatis.session.SqlSessionFactoryBuilder;
import org.apache.ibatis.transaction.jdbc.JdbcTransactionFactory;
import org.junit.jupiter.api.Test;
import org.springframework.boot.autoconfigure.AutoConfigurations;
import org.springframework.boot.test.context.runner.ApplicationContextRunner;
import org.springframework.context.support.GenericApplicationContext;

class MyBatisCachesTest {
    @CacheNamespace
    interface CachedRows {
        @Select("SELECT v FROM t")
        List<String> all();
    }

    private static ApplicationContextRunner application(Consumer<Configuration> configure) {
        return new ApplicationContextRunner()
                .withConfiguration(AutoConfigurations.of(ConcordatAutoConfiguration.class))
                .withBean(TestMode.class)
                .withBean("dataSource", DataSource.class, H2::new)
                .withInitializer(context -> ((GenericApplicationContext) context)
                        .registerBean(SqlSessionFactory.class, () -> {
                            DataSource source = context.getBean(DataSource.class);
                            Configuration configuration =
                                    new Configuration(new Environment("test", new JdbcTransactionFactory(), source));
                            configure.accept(configuration);
                            return new SqlSessionFactoryBuilder().build(configuration);
                        }));
    }

    private static List<String> read(SqlSessionFactory factory) {
        try (SqlSession session = factory.openSession()) {
            return session.getMapper(CachedRows.class).all();
        }
    }

    @Test
    void aCacheStopsTheStartUnlessItsDataSourceTakesNoPart() {
        ApplicationContextRunner cached = application(configuration -> configuration.addMapper(CachedRows.class));
        cached.run(context -> assertThat(context)
                .getFailure()
                .hasMessageContainingAll("CachedRows", "mybatis.configuration.cache-enabled=false"));
        cached.withPropertyValues("concordat.data-sources.dataSource.enabled=false")
                .run(context -> assertThat(context).hasNotFailed());
    }

    @Test
    void theAdviceWorks() {
        application(configuration -> {
                    configuration.addMapper(CachedRows.class);
                    configuration.setCacheEnabled(false);
                })
                .run(context -> new TestMode()
                        .client()
                        .transaction()
                        .run(() -> assertThat(read(context.getBean(SqlSessionFactory.class)))
                                .isEmpty()));
    }

    @Test
    void theCacheOfALazyMapperFailsTheRun() {
        application(configuration -> {}).run(context -> {
            SqlSessionFactory factory = context.getBean(SqlSessionFactory.class);
            factory.getConfiguration().addMapper(CachedRows.class);

            assertThat(read(factory)).isEmpty();
            assertThatThrownBy(() -> new TestMode().client().transaction().run(() -> read(factory)))
                    .hasMessageContaining("cache-enabled=false");
        });
    }
}
