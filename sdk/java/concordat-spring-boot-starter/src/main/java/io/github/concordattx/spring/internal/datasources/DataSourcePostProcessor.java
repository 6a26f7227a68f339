package io.github.concordattx.spring.internal.datasources;

import io.github.concordattx.Concordat;
import io.github.concordattx.ConcordatDataSource;
import io.github.concordattx.spring.internal.caches.MyBatisCaches;
import io.github.concordattx.spring.internal.support.BeanProxies;
import io.github.concordattx.spring.internal.support.ClassPath;
import io.github.concordattx.spring.internal.support.ConcordatProperties;
import io.github.concordattx.spring.internal.support.ConcordatProperties.SuspensionMode;
import io.github.concordattx.spring.internal.support.FinalBeans;
import io.github.concordattx.spring.internal.support.Routers;
import io.github.concordattx.spring.internal.support.TestModeConfiguration;
import io.github.concordattx.spring.internal.transactions.LocalTransactions;
import io.github.concordattx.spring.internal.transactions.Suspension;
import java.lang.reflect.Method;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.Supplier;
import java.util.function.UnaryOperator;
import javax.sql.DataSource;
import org.springframework.aop.support.AopUtils;
import org.springframework.beans.factory.SmartInitializingSingleton;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.core.PriorityOrdered;
import org.springframework.jdbc.datasource.DelegatingDataSource;
import org.springframework.jdbc.datasource.lookup.AbstractRoutingDataSource;
import org.springframework.util.Assert;
import org.springframework.util.ClassUtils;
import org.springframework.util.ConcurrentReferenceHashMap;

/**
 * Wraps connection pools in {@link ConcordatDataSource}, whether they are beans themselves or the targets of a routing
 * or decorating bean. Routers and decorators remain in front of the wrappers.
 *
 * <p>The order matters because a request uses only one connection per wrapper. With the wrapper in front of a router,
 * all of the request's statements would go to whichever database the router selected first.
 */
public final class DataSourcePostProcessor implements BeanPostProcessor, PriorityOrdered, SmartInitializingSingleton {
    private static final boolean DYNAMIC_DATASOURCE =
            ClassPath.has("com.baomidou.dynamic.datasource.DynamicRoutingDataSource");
    private static final boolean MYBATIS = ClassPath.has("org.apache.ibatis.session.SqlSessionFactory");

    private final ConcordatProperties properties;
    private final ConfigurableListableBeanFactory beans;
    /** The data sources that the configuration keeps out of transactions. */
    private final Set<DataSource> disabled = ConcurrentHashMap.newKeySet();
    /**
     * Whether startup has finished. Until then, strict mode is off. That mode rejects statements that have no
     * transaction context, so it would break migrations and schema checks.
     */
    private volatile boolean started;

    public DataSourcePostProcessor(ConcordatProperties properties, ConfigurableListableBeanFactory beans) {
        this.properties = properties;
        this.beans = beans;

        // Hibernate's id generators must commit outside the run. Otherwise a rollback would undo their counter updates,
        // and they could issue the same ids twice. The library relies on Hibernate's IsolationDelegate interface to
        // recognize their statements, so it cannot support a version without that interface.
        Assert.state(
                !ClassPath.has("org.hibernate.Session")
                        || ClassPath.has("org.hibernate.resource.transaction.spi.IsolationDelegate"),
                "Concordat does not support this version of Hibernate; use 6.6 or 7 [unsupported-framework]");
    }

    /** Runs before the post-processors that add logging or tracing decorators, so that it sees the actual pool. */
    @Override
    public int getOrder() {
        return LOWEST_PRECEDENCE;
    }

    @Override
    public Object postProcessAfterInitialization(Object bean, String name) {
        if (!(bean instanceof DataSource source)) {
            return bean;
        }
        ConcordatProperties.Pool options =
                properties.dataSources().getOrDefault(name, ConcordatProperties.Pool.DEFAULT);
        if (!options.enabled()) {
            disabled.add(source);
        }
        boolean checksDriver = !TestModeConfiguration.isOn(beans);
        return FinalBeans.wrap(beans, bean, name, DataSource.class, () -> wrap(source, options, checksDriver));
    }

    @Override
    public void afterSingletonsInstantiated() {
        started = true;
        List<String> names = List.of(beans.getBeanNamesForType(DataSource.class));
        for (String name : properties.dataSources().keySet()) {
            Assert.state(
                    names.contains(name),
                    () -> "concordat.data-sources." + name
                            + " does not match a DataSource bean; the available beans are " + names);
        }

        if (MYBATIS) {
            MyBatisCaches.refuse(beans, source -> !disabled.contains(source));
        }
    }

    /**
     * Wraps a pool, or the pools behind a router or decorator.
     *
     * @param checksDriver whether to reject an unsupported database now, instead of on its first use in a run
     */
    private DataSource wrap(DataSource source, ConcordatProperties.Pool options, boolean checksDriver) {
        if (disabled.contains(source)
                || source instanceof BeanProxies.Intercepted
                || source instanceof ConcordatDataSource) {
            return source;
        }

        // Do not check routed pools at startup. A router may include an unsupported pool that no transaction uses, and
        // no property can exclude just that pool. Such a pool is rejected only if a run uses it.
        UnaryOperator<DataSource> wrapRouted = target -> wrap(target, options, false);
        UnaryOperator<DataSource> wrapDecorated = target -> wrap(target, options, checksDriver && !started);
        DataSource delegate = ClassPath.SPRING_JDBC ? Delegates.wrapTargets(source, wrapDecorated, wrapRouted) : null;
        if (delegate == null && DYNAMIC_DATASOURCE) {
            delegate = DynamicDataSources.wrapTargets(source, wrapRouted);
        }
        if (delegate != null) {
            return delegate;
        }

        // The source is an actual pool. It needs two wrappers: a lenient one for use during startup, and one that
        // applies the configured strict mode afterwards.
        ConcordatDataSource lenient = (checksDriver
                        ? new ConcordatDataSource(source)
                        : ConcordatDataSource.ofAnyDatabase(source))
                .withParticipant(options.participant())
                .withPlainPool(options.plainPool());
        DataSource wrapper = lenient.withStrict(options.strict());

        // Code with NOT_SUPPORTED propagation expects its writes to commit on their own, which they would not do in a
        // branch. Spring does not notify transaction listeners about NOT_SUPPORTED, so check for a suspended
        // transaction whenever a connection is requested.
        boolean refusesSuspension = ClassPath.SPRING_JDBC && properties.suspension() != SuspensionMode.JOIN;
        return redirect(source, () -> {
            if (refusesSuspension && LocalTransactions.isSuspendedInRun()) {
                throw Suspension.refuseTemplate("NOT_SUPPORTED");
            }
            return started ? wrapper : lenient;
        });
    }

    /** Returns a proxy that asks {@code choice} for a data source on every getConnection call. */
    private static DataSource redirect(DataSource source, Supplier<DataSource> choice) {
        return BeanProxies.intercept(source, "getConnection", call -> {
            Method method = ClassUtils.getMethodIfAvailable(
                    DataSource.class, "getConnection", call.getMethod().getParameterTypes());
            if (method != null) {
                return AopUtils.invokeJoinpointUsingReflection(choice.get(), method, call.getArguments());
            }

            // This overload is specific to the pool's class, so the wrapper cannot serve it.
            Assert.state(
                    !Concordat.inTransaction(),
                    "This connection would commit outside the transaction; call getConnection() without"
                            + " arguments [not-wrapped]");
            return call.proceed();
        });
    }

    /** Handles Spring's delegating and routing data sources, which have no connections of their own. */
    private static final class Delegates {
        /** Wraps the targets of a delegating or routing data source. Returns null for any other kind. */
        static DataSource wrapTargets(
                DataSource source, UnaryOperator<DataSource> wrapDecorated, UnaryOperator<DataSource> wrapRouted) {
            if (source instanceof DelegatingDataSource decorator && decorator.getTargetDataSource() != null) {
                decorator.setTargetDataSource(wrapDecorated.apply(decorator.getTargetDataSource()));
                return source;
            }

            // The proxy below bypasses the router's getConnection, which is safe only if no subclass overrides it.
            boolean onlyRoutes =
                    ClassUtils.getMethod(source.getClass(), "getConnection").getDeclaringClass()
                            == AbstractRoutingDataSource.class;
            if (!onlyRoutes) {
                return null;
            }

            Routers.register(source);

            // Tenants can be added at run time, so wrap each target on first use. The router's own map is unchanged.
            Map<DataSource, DataSource> wrapped = new ConcurrentReferenceHashMap<>();
            return redirect(source, () -> wrapped.computeIfAbsent(Routers.target(source), wrapRouted));
        }
    }
}
