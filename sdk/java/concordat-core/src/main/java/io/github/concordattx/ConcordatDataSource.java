package io.github.concordattx;

import io.github.concordattx.internal.adapters.jdbc.ConnectionHandle;
import io.github.concordattx.internal.branch.KnownPools;
import io.github.concordattx.internal.branch.Pool;
import io.github.concordattx.internal.localtx.DecidingReads;
import io.github.concordattx.internal.request.Admission;
import io.github.concordattx.internal.request.Context;
import io.github.concordattx.internal.request.Request;
import io.github.concordattx.internal.support.ErrorNames;
import io.github.concordattx.internal.wire.Receipt;
import io.github.concordattx.internal.wire.Survey;
import java.io.PrintWriter;
import java.sql.Connection;
import java.sql.ConnectionBuilder;
import java.sql.SQLException;
import java.sql.SQLFeatureNotSupportedException;
import java.sql.ShardingKeyBuilder;
import java.util.Objects;
import java.util.logging.Logger;
import javax.sql.DataSource;

/**
 * Wraps a PostgreSQL, MariaDB or MySQL connection pool so that it takes part in transactions. Inside a run, all
 * connections that a request obtains share one branch, and their transactions become savepoints. Outside a run, the
 * wrapper behaves like the pool. Create one wrapper per pool. Support for MariaDB is experimental.
 *
 * <p>Wrap the pool itself, underneath any data source that routes statements or selects a tenant. If the library does
 * not recognize the wrapped class as a pool, the wrapper's first use in a run fails unless you enable
 * {@link #withPlainPool}.
 */
public final class ConcordatDataSource implements DataSource {
    final Pool pool;
    private final DecidingReads decidingReads;
    private final boolean strict;

    /**
     * Wraps the pool of a database that is registered as a single participant.
     *
     * @throws IllegalArgumentException if the pool's URL names an unsupported database, such as H2 or Oracle, or if the
     *     pool is managed by JTA (for example, an Atomikos pool, or an Agroal pool in Quarkus or WildFly)
     */
    public ConcordatDataSource(DataSource pool) {
        this(new Pool(checkSupported(Objects.requireNonNull(pool, "pool")), null, false), new DecidingReads(), false);
    }

    /**
     * Wraps a pool without checking its URL. Use this with {@link TestMode}, which also supports databases such as H2.
     * Outside test mode, an unsupported database is rejected the first time that a run uses it.
     */
    public static ConcordatDataSource ofAnyDatabase(DataSource pool) {
        return new ConcordatDataSource(
                new Pool(Objects.requireNonNull(pool, "pool"), null, false), new DecidingReads(), false);
    }

    private static DataSource checkSupported(DataSource pool) {
        if (KnownPools.belongsToJta(pool)) {
            throw new IllegalArgumentException(ErrorNames.message(
                    "unsupported-framework",
                    pool.getClass().getName() + " belongs to JTA, whose transactions cannot"
                            + " take part in Concordat's. Replace it with an ordinary pool, such as HikariCP, as described in"
                            + " docs/guides/from-jta.md. Quarkus is not supported, because its Hibernate would bypass that pool"
                            + " and commit independently"));
        }

        KnownPools.unsupportedDriver(pool).filter(_ -> !Survey.isOn()).ifPresent(driver -> {
            throw new IllegalArgumentException(ErrorNames.message(
                    "cannot-wrap",
                    "the URL of this pool starts with " + driver + ", but only PostgreSQL,"
                            + " MariaDB and MySQL can take part in transactions. A test can use @ConcordatTestMode in Spring,"
                            + " and otherwise ConcordatDataSource.ofAnyDatabase. If all statements on this pool may commit"
                            + " independently, do not wrap it; in Spring, set"
                            + " concordat.data-sources.BEAN.enabled=false"));
        });
        return pool;
    }

    private ConcordatDataSource(Pool pool, DecidingReads decidingReads, boolean strict) {
        Admission.HAS_WRAPPED.set(true);
        this.pool = pool;
        this.decidingReads = decidingReads;
        this.strict = strict;
    }

    /**
     * Returns a wrapper that uses the given participant. Use this method if the database is registered under several
     * names.
     *
     * @param name 1 to 64 characters from {@code [a-z0-9-]}, or null if the database has only one participant
     */
    public ConcordatDataSource withParticipant(String name) {
        if (name != null && !Receipt.isParticipant(name)) {
            throw new IllegalArgumentException(
                    "participant must be 1 to 64 characters from [a-z0-9-], not \"" + name + "\"");
        }
        return new ConcordatDataSource(pool.withParticipant(name), decidingReads, strict);
    }

    /**
     * Returns a wrapper with strict mode turned on or off. Strict mode catches code that has lost its transaction
     * context. It allows statements only in a run, in a request that arrived without a transaction, or in
     * {@link Concordat#outside}.
     */
    public ConcordatDataSource withStrict(boolean on) {
        return new ConcordatDataSource(pool, decidingReads, on);
    }

    /**
     * Returns a wrapper that accepts an unrecognized pool class. Enable this only if all of the pool's connections use
     * the same database, user and settings.
     */
    public ConcordatDataSource withPlainPool(boolean on) {
        return new ConcordatDataSource(pool.withPlain(on), decidingReads, strict);
    }

    @Override
    public Connection getConnection() throws SQLException {
        return ConnectionHandle.open(pool, decidingReads, strict);
    }

    /**
     * Returns a connection that cannot take part in transactions. In a run or on a strict data source, this method
     * fails unless it is called as {@link Concordat#outside outside work}.
     */
    @Override
    public Connection getConnection(String username, String password) throws SQLException {
        checkOwnCredentials();
        return pool.dataSource.getConnection(username, password);
    }

    /** Returns the pool's builder, with the same restrictions as {@link #getConnection(String, String)}. */
    @Override
    public ConnectionBuilder createConnectionBuilder() throws SQLException {
        checkOwnCredentials();
        return pool.dataSource.createConnectionBuilder();
    }

    private void checkOwnCredentials() throws SQLException {
        Request request = Context.currentRequest();
        if (request != null || (strict && !Context.isOutside())) {
            String problem =
                    "a connection with its own credentials would commit outside the transaction; give that user"
                            + " a pool, or use Concordat.outside if its work may commit independently";
            if (request != null) {
                request.run.noteRefusal(problem);
            }
            throw new SQLFeatureNotSupportedException(ErrorNames.message("not-wrapped", problem));
        }
    }

    @Override
    public ShardingKeyBuilder createShardingKeyBuilder() throws SQLException {
        return pool.dataSource.createShardingKeyBuilder();
    }

    @Override
    public <T> T unwrap(Class<T> type) throws SQLException {
        return type.isInstance(this) ? type.cast(this) : pool.dataSource.unwrap(type);
    }

    @Override
    public boolean isWrapperFor(Class<?> type) throws SQLException {
        return type.isInstance(this) || pool.dataSource.isWrapperFor(type);
    }

    @Override
    public PrintWriter getLogWriter() throws SQLException {
        return pool.dataSource.getLogWriter();
    }

    @Override
    public void setLogWriter(PrintWriter out) throws SQLException {
        pool.dataSource.setLogWriter(out);
    }

    @Override
    public int getLoginTimeout() throws SQLException {
        return pool.dataSource.getLoginTimeout();
    }

    @Override
    public void setLoginTimeout(int seconds) throws SQLException {
        pool.dataSource.setLoginTimeout(seconds);
    }

    @Override
    public Logger getParentLogger() throws SQLFeatureNotSupportedException {
        return pool.dataSource.getParentLogger();
    }
}
