package io.github.concordattx.spring.internal.datasources;

import com.baomidou.dynamic.datasource.DynamicRoutingDataSource;
import com.baomidou.dynamic.datasource.ds.ItemDataSource;
import io.github.concordattx.Concordat;
import io.github.concordattx.spring.internal.support.BeanProxies;
import java.util.Map;
import java.util.function.UnaryOperator;
import javax.sql.DataSource;
import org.springframework.util.ConcurrentReferenceHashMap;

/** Wraps the pools behind the dynamic-datasource library's router, which creates them from properties, not as beans. */
final class DynamicDataSources {
    private final DynamicRoutingDataSource router;
    private final UnaryOperator<DataSource> wrap;
    /** One wrapper per pool, even if it also appears in a group. Two would create two branches in one database. */
    private final Map<DataSource, DataSource> wrapped = new ConcurrentReferenceHashMap<>();

    private DynamicDataSources(DynamicRoutingDataSource router, UnaryOperator<DataSource> wrap) {
        this.router = router;
        this.wrap = wrap;
    }

    /**
     * Wraps the router's pools. Returns null for any other class, including subclasses, which may route differently.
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
