package io.github.concordattx.spring.internal.datasources;

import com.baomidou.dynamic.datasource.DynamicRoutingDataSource;
import com.baomidou.dynamic.datasource.ds.ItemDataSource;
import io.github.concordattx.Concordat;
import io.github.concordattx.spring.internal.support.BeanProxies;
import java.util.Map;
import java.util.function.UnaryOperator;
import javax.sql.DataSource;
import org.springframework.util.ConcurrentReferenceHashMap;

/** Wraps the pools behind the router of dynamic-datasource. They come from its properties, and are no beans. */
final class DynamicDataSources {
    private final DynamicRoutingDataSource router;
    private final UnaryOperator<DataSource> wrap;
    /** A pool may also be in a group. Two wrappers would give a request two branches in its database. */
    private final Map<DataSource, DataSource> wrapped = new ConcurrentReferenceHashMap<>();

    private DynamicDataSources(DynamicRoutingDataSource router, UnaryOperator<DataSource> wrap) {
        this.router = router;
        this.wrap = wrap;
    }

    /** Returns null for any other data source, and for a subclass that may choose a pool of its own. */
    static DataSource wrapTargets(DataSource source, UnaryOperator<DataSource> wrap) {
        if (source.getClass() != DynamicRoutingDataSource.class) {
            return null;
        }

        DynamicDataSources pools = new DynamicDataSources((DynamicRoutingDataSource) source, wrap);
        pools.wrapAll();
        return BeanProxies.intercept(source, "getConnection", call -> {
            if (Concordat.inTransaction()) {
                pools.wrapAll(); // Tenants come and go.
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
