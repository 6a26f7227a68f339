package io.github.concordattx.internal.branch;

import java.lang.reflect.Method;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.Arrays;
import java.util.Collection;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.stream.Collectors;
import javax.sql.DataSource;

/**
 * Recognizes the data sources whose connections are all alike. A request uses only one connection of each, so a router
 * or a data source that sets a tenant would silently send later statements to the wrong place.
 */
public final class KnownPools {
    /** Prefixes of the classes that implement getConnection. An application's subclass may override it. */
    private static final List<String> IMPLEMENTATIONS = List.of(
            "com.zaxxer.hikari.",
            "org.apache.tomcat.jdbc.pool.",
            "org.apache.tomcat.dbcp.",
            "org.apache.commons.dbcp2.",
            "com.alibaba.druid.pool.DruidDataSource",
            "com.mchange.v2.c3p0.",
            "io.agroal.pool.",
            "oracle.ucp.",
            "org.vibur.dbcp.",
            "org.postgresql.",
            "org.mariadb.jdbc.",
            "com.mysql.cj.",
            "org.h2.",
            "org.hsqldb.",
            "org.sqlite.",
            "org.springframework.jdbc.datasource.AbstractDriverBasedDataSource",
            "org.springframework.jdbc.datasource.embedded.");

    /** JDBC has no method for the size of a pool. These are the public getters of the pools above. */
    private static final List<String> SIZE_GETTERS = List.of(
            "getMaximumPoolSize",
            "getMaxActive",
            "getMaxTotal",
            "getMaxPoolSize",
            "getPoolMaxSize",
            "getConfiguration.connectionPoolConfiguration.maxSize");

    /** The same for code that a pool runs whenever it hands out a connection. HikariCP and DBCP run none. */
    private static final List<String> HOOK_GETTERS = List.of(
            "getJdbcInterceptors",
            "getProxyFilters",
            "getConnectionCustomizerClassName",
            "getPoolInterceptors",
            "getConnectionInitializationCallback",
            "getConnHooks");

    /** The same for the JDBC URL, also of the drivers' own data sources. */
    private static final List<String> URL_GETTERS = List.of("getJdbcUrl", "getUrl", "getURL");

    /** Any other driver may be a wrapper around one that is supported, so only its connection can tell. */
    private static final List<String> UNSUPPORTED_DRIVERS = List.of(
            "jdbc:h2:", "jdbc:hsqldb:", "jdbc:derby:", "jdbc:sqlite:", "jdbc:oracle:", "jdbc:sqlserver:", "jdbc:db2:");

    private static final ClassValue<Map<String, Method>> GETTERS = new ClassValue<>() {
        @Override
        protected Map<String, Method> computeValue(Class<?> type) {
            return Arrays.stream(type.getMethods())
                    .filter(method -> method.getParameterCount() == 0)
                    .collect(Collectors.toMap(Method::getName, method -> method, (first, bridge) -> first));
        }
    };

    private KnownPools() {}

    /** Returns the most connections that a pool opens, or 0 if that is unlimited or unknown. */
    public static int size(DataSource pool) {
        return SIZE_GETTERS.stream()
                .mapToInt(getters -> get(pool, getters) instanceof Integer size ? size : 0)
                .reduce(0, Math::max);
    }

    /** Returns the start of the pool's URL if that names a database which cannot take part. It does not connect. */
    public static Optional<String> unsupportedDriver(DataSource pool) {
        return URL_GETTERS.stream()
                .map(getter -> String.valueOf(get(pool, getter)))
                .flatMap(url -> UNSUPPORTED_DRIVERS.stream().filter(url::startsWith))
                .findFirst();
    }

    /** Returns whether the pool enlists its connections in JTA's transactions, even if no manager is configured. */
    public static boolean belongsToJta(DataSource pool) {
        // Agroal's API has only one implementation of its own, TransactionIntegration.none().
        Object integration = get(pool, "getConfiguration.connectionPoolConfiguration.transactionIntegration");
        boolean isAgroalUnderJta =
                integration != null && !integration.getClass().getName().startsWith("io.agroal.api.");
        return isAgroalUnderJta || implementation(pool).startsWith("com.atomikos.");
    }

    /** Returns whether the pool may run the application's code at each checkout, which could set a tenant. */
    static boolean hasCheckoutHooks(DataSource pool) {
        return HOOK_GETTERS.stream().anyMatch(getter -> isApplicationHook(get(pool, getter)));
    }

    /**
     * Returns whether statements that share a text behave as they do alone. HikariCP has no filters that would see the text,
     * and pgjdbc splits it again. But autosave would undo all statements if one fails, the simple protocol goes on after an
     * error, and a negative threshold has the server parse all of them before the first runs.
     */
    public static boolean pipelinesStatements(Connection pooled) throws SQLException {
        Connection driver = pooled.unwrap(Connection.class);
        return pooled.getClass().getName().startsWith("com.zaxxer.hikari.")
                && driver.getClass().getName().equals("org.postgresql.jdbc.PgConnection")
                && String.valueOf(get(driver, "getAutosave")).equals("NEVER")
                && String.valueOf(get(driver, "getPreferQueryMode")).startsWith("EXTENDED")
                && get(driver, "getPrepareThreshold") instanceof Integer threshold
                && threshold >= 0;
    }

    private static boolean isApplicationHook(Object hook) {
        if (hook instanceof Collection<?> hooks) {
            return hooks.stream().anyMatch(KnownPools::isApplicationHook);
        }
        return hook != null && !hook.equals("") && !hook.getClass().getName().startsWith("com.alibaba.druid.");
    }

    /** Calls a chain of getters, and returns null if the pool lacks one. */
    private static Object get(Object pool, String getters) {
        Object value = pool;
        for (String name : getters.split("\\.", -1)) {
            Method getter = value == null ? null : GETTERS.get(value.getClass()).get(name);
            try {
                value = getter != null && getter.trySetAccessible() ? getter.invoke(value) : null;
            } catch (ReflectiveOperationException e) {
                return null;
            }
        }
        return value;
    }

    static boolean contains(DataSource source) {
        return IMPLEMENTATIONS.stream().anyMatch(implementation(source)::startsWith);
    }

    /** Returns the name of the class that implements getConnection. */
    private static String implementation(DataSource source) {
        try {
            return source.getClass()
                    .getMethod("getConnection")
                    .getDeclaringClass()
                    .getName();
        } catch (NoSuchMethodException e) {
            throw new LinkageError("every DataSource has getConnection", e);
        }
    }
}
