package io.github.concordattx.spring.internal.datasources;

import com.baomidou.dynamic.datasource.DynamicRoutingDataSource;
import com.baomidou.dynamic.datasource.ds.ItemDataSource;
import io.github.concordattx.Concordat;
import io.github.concordattx.spring.internal.support.BeanProxies;
import java.util.Map;
import java.util.function.UnaryOperator;
import javax.sql.DataSource;
import org.springframework.util.ConcurrentReferenceHashMap;

/**
 * Wraps the pools behind the dynamic-datasource library's router. They need special handling because the router creates
 * them from configuration properties, so they are not beans.
 */
final class DynamicDataSources {
    private final DynamicRoutingDataSource router;
    private final UnaryOperator<DataSource> wrap;
    /**
     * The wrapper for each pool. A pool that also appears in a group reuses its wrapper, because a second wrapper would
     * create a second branch in the same database.
     */
    private final Map<DataSource, DataSource> wrapped = new ConcurrentReferenceHashMap<>();

    private DynamicDataSources(DynamicRoutingDataSource router, UnaryOperator<DataSource> wrap) {
        this.router = router;
        this.wrap = wrap;
    }

    /**
     * Wraps the router's pools. Returns null unless the class of {@code source} is exactly
     * {@code DynamicRoutingDataSource}, because a subclass may route differently.
     */
    static DataSource wrapTargets(DataSource source, UnaryOperator<DataSource> wrap) {
        if (source.getClass() != DynamicRoutingDataSource.class) {
            return null;
        }

        DynamicDataSources pools = new DynamicDataSources((DynamicRoutingDataSource) source, wrap);
        pools.wrapAll();
        return BeanProxies.intercept(source, "getConnection", call -> {
            if (Concordat.inTransaction()) {
                pools.wrapAll(); // Pools can be added at run time, for example for new tenants.
            }
            return call.proceed();
        });
    }

    private synchronized void wrapAll() {
        router.getDataSources().replaceAll((name, pool) -> wrapPool(pool));
        router.getGroupDataSources()
                .values()
                .forEach(group -> group.getDataSourceMap().replaceAll((name, pool) -> wrapPool(pool)));
    }

    private DataSource wrapPool(DataSource pool) {
        if (pool instanceof ItemDataSource item) {
            item.setDataSource(wrap.apply(item.getDataSource()));
            return item;
        }
        return pool instanceof BeanProxies.Intercepted ? pool : wrapped.computeIfAbsent(pool, wrap);
    }
}
