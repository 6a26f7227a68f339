package io.github.concordattx.spring.internal.caches;

import io.github.concordattx.Concordat;
import io.github.concordattx.Refusals;
import java.util.function.Predicate;
import javax.sql.DataSource;
import org.apache.ibatis.executor.Executor;
import org.apache.ibatis.plugin.Interceptor;
import org.apache.ibatis.plugin.Invocation;
import org.apache.ibatis.session.Configuration;
import org.apache.ibatis.session.SqlSessionFactory;
import org.springframework.beans.factory.ListableBeanFactory;
import org.springframework.util.Assert;

/**
 * Rejects MyBatis's second-level cache, which is populated and cleared at the local commit, when the run can still roll
 * back. The library cannot defer those updates until the global commit, because statements keep their cache in a
 * private field and nested selects bypass plugins.
 */
public final class MyBatisCaches implements Interceptor {
    private final Configuration configuration;

    private MyBatisCaches(Configuration configuration) {
        this.configuration = configuration;
    }

    /** Throws IllegalStateException if any session factory caches data from a participating data source. */
    public static void refuse(ListableBeanFactory beans, Predicate<DataSource> takesPart) {
        for (SqlSessionFactory factory :
                beans.getBeansOfType(SqlSessionFactory.class).values()) {
            Configuration configuration = factory.getConfiguration();
            if (configuration.getEnvironment() == null
                    || takesPart.test(configuration.getEnvironment().getDataSource())) {
                MyBatisCaches guard = new MyBatisCaches(configuration);
                Assert.state(!guard.hasCache(), guard::advice);
                configuration.addInterceptor(guard);
            }
        }
    }

    private boolean hasCache() {
        return configuration.isCacheEnabled() && !configuration.getCacheNames().isEmpty();
    }

    private String advice() {
        return "the MyBatis cache " + configuration.getCacheNames().iterator().next()
                + " would keep stale rows after a distributed transaction commits or rolls back. Set"
                + " mybatis.configuration.cache-enabled=false (or cacheEnabled in your own MyBatis configuration), and"
                + " use Spring's cache [unsupported-framework]";
    }

    /** Repeats the check for each session in a run, because a lazily loaded mapper can add a cache after startup. */
    @Override
    public Object plugin(Object target) {
        if (target instanceof Executor && Concordat.inTransaction() && hasCache()) {
            Refusals.failRun(advice());
            throw new IllegalStateException(advice());
        }
        return target;
    }

    @Override
    public Object intercept(Invocation invocation) throws Throwable {
        return invocation.proceed();
    }
}
