package io.github.concordattx.internal.branch;

import io.github.concordattx.internal.support.ErrorNames;
import java.lang.reflect.Method;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.Arrays;
import java.util.Collection;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.stream.Collectors;
import java.util.stream.Stream;
import javax.sql.DataSource;

/**
 * Recognizes data sources whose connections are interchangeable. This matters because a request gets the same physical
 * connection every time it calls getConnection on a data source. If a data source routed connections or selected a
 * tenant on checkout, later statements would silently go to the wrong database or tenant.
 *
 * <p>This class also reads pool settings that JDBC does not expose. It uses reflection, so that the library does not
 * depend on any pool.
 */
public final class KnownPools {
    /**
     * Name prefixes of known pools. They are matched against the class that declares getConnection, because an
     * application's subclass may override that method to route connections.
     */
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

    /** The getters through which the known pools expose their maximum size. JDBC defines no such method. */
    private static final List<String> SIZE_GETTERS = List.of(
            "getMaximumPoolSize",
            "getMaxActive",
            "getMaxTotal",
            "getMaxPoolSize",
            "getPoolMaxSize",
            "getConfiguration.connectionPoolConfiguration.maxSize");

    /** The getters for hooks that a pool runs on every checkout. HikariCP and DBCP have no such hooks. */
    private static final List<String> HOOK_GETTERS = List.of(
            "getJdbcInterceptors",
            "getProxyFilters",
            "getConnectionCustomizerClassName",
            "getPoolInterceptors",
            "getConnectionInitializationCallback",
            "getConnHooks");

    /** The getters for the JDBC URL, in pools and in the drivers' own data sources. */
    private static final List<String> URL_GETTERS = List.of("getJdbcUrl", "getUrl", "getURL");

    /**
     * URL prefixes of unsupported databases. This is a deny list because an unfamiliar URL may belong to a wrapper
     * around a supported driver. In that case, the database can be identified only after connecting.
     */
    private static final List<String> UNSUPPORTED_DRIVERS = List.of(
            "jdbc:h2:", "jdbc:hsqldb:", "jdbc:derby:", "jdbc:sqlite:", "jdbc:oracle:", "jdbc:sqlserver:", "jdbc:db2:");

    /** The plugins of the AWS JDBC wrapper that choose a server for each statement, if it is on the class path. */
    private static final List<Class<?>> STATEMENT_ROUTERS = Stream.of("Auto", "AutoSimple", "GdbAuto", "GdbAutoSimple")
            .map(kind -> "software.amazon.jdbc.plugin.readwritesplitting." + kind + "ReadWriteSplittingPlugin")
            .flatMap(KnownPools::classIfPresent)
            .toList();

    private static final ClassValue<Map<String, Method>> GETTERS = new ClassValue<>() {
        @Override
        protected Map<String, Method> computeValue(Class<?> type) {
            return Arrays.stream(type.getMethods())
                    .filter(method -> method.getParameterCount() == 0)
                    .collect(Collectors.toMap(Method::getName, method -> method, (first, bridge) -> first));
        }
    };

    private KnownPools() {}

    /** Returns the pool's maximum size, or 0 if it is unlimited or unknown. */
    public static int size(DataSource pool) {
        return SIZE_GETTERS.stream()
                .mapToInt(getters -> get(pool, getters) instanceof Integer size ? size : 0)
                .reduce(0, Math::max);
    }

    /** Returns the prefix of the pool's URL if it names an unsupported database. This does not open a connection. */
    public static Optional<String> unsupportedDriver(DataSource pool) {
        return URL_GETTERS.stream()
                .map(getter -> String.valueOf(get(pool, getter)))
                .flatMap(url -> UNSUPPORTED_DRIVERS.stream().filter(url::startsWith))
                .findFirst();
    }

    /**
     * Returns whether the pool enlists its connections in JTA transactions. The result does not depend on whether a
     * transaction manager is configured.
     */
    public static boolean belongsToJta(DataSource pool) {
        // Agroal's API package contains only the no-op transaction integration, so a class from any other package means
        // that JTA is in use.
        Object integration = get(pool, "getConfiguration.connectionPoolConfiguration.transactionIntegration");
        boolean isAgroalUnderJta =
                integration != null && !integration.getClass().getName().startsWith("io.agroal.api.");
        return isAgroalUnderJta || implementation(pool).startsWith("com.atomikos.");
    }

    /** Returns the name of the plugin that may move this connection to another server between statements. */
    static Optional<String> statementRouter(Connection connection) throws SQLException {
        for (Class<?> plugin : STATEMENT_ROUTERS) {
            if (connection.isWrapperFor(plugin)) {
                return Optional.of(plugin.getSimpleName());
            }
        }
        return Optional.empty();
    }

    private static Stream<Class<?>> classIfPresent(String name) {
        try {
            return Stream.of(Class.forName(name, false, KnownPools.class.getClassLoader()));
        } catch (ClassNotFoundException | LinkageError _) {
            return Stream.empty();
        }
    }

    /** Returns whether the pool may run application code on each checkout, for example to set a tenant. */
    static boolean hasCheckoutHooks(DataSource pool) {
        return HOOK_GETTERS.stream().anyMatch(getter -> isApplicationHook(get(pool, getter)));
    }

    /**
     * Returns whether statements joined into one SQL string behave as they would separately. This is true when HikariCP
     * is used with pgjdbc: the pool has no filters that inspect SQL, and the driver splits the string back into
     * statements. Three driver settings are exceptions:
     *
     * <ul>
     *   <li>With autosave, one failure rolls back all the statements.
     *   <li>With the simple query protocol, execution continues after an error.
     *   <li>With a negative prepare threshold, the server parses all the statements before executing the first.
     * </ul>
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

    /** Returns whether the server has last told the driver that a transaction is open, if the driver is a known one. */
    static Optional<Boolean> isInTransaction(Connection pooled) throws SQLException {
        Connection driver = pooled.unwrap(Connection.class);
        if (get(driver, "getTransactionState") instanceof Enum<?> state) {
            return Optional.of(!state.name().equals("IDLE"));
        }
        if (get(driver, "getContext.getServerStatus") instanceof Integer flags) { // MariaDB's driver
            return Optional.of((flags & 1) != 0);
        }
        return get(driver, "getSession.getServerSession.inTransactionOnServer") instanceof Boolean isOpen
                ? Optional.of(isOpen)
                : Optional.empty();
    }

    /** Returns whether a getter's result contains a configured hook. Druid's built-in filters do not count. */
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
            throw new LinkageError(ErrorNames.message("internal-error", "every DataSource has getConnection"), e);
        }
    }
}
