package io.github.concordattx;

import io.github.concordattx.internal.adapters.jdbc.ConnectionHandle;
import io.github.concordattx.internal.branch.KnownPools;
import io.github.concordattx.internal.branch.Pool;
import io.github.concordattx.internal.request.Admission;
import io.github.concordattx.internal.request.Context;
import io.github.concordattx.internal.wire.Receipt;
import java.io.PrintWriter;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.SQLFeatureNotSupportedException;
import java.util.Objects;
import java.util.logging.Logger;
import javax.sql.DataSource;

/**
 * Wraps a pool of connections to PostgreSQL, MariaDB or MySQL. In a run, all its connections share one branch, and
 * their transactions become savepoints. Outside a run, it behaves like the pool. Create one wrapper for each pool.
 *
 * <p>Wrap the pools themselves, underneath any data source that routes or sets a tenant. A class that the library does
 * not know as a pool is refused at its first use in a run, unless {@link #withPlainPool} vouches for it.
 */
public final class ConcordatDataSource implements DataSource {
    final Pool pool;
    private final boolean strict;

    /**
     * Wraps the pool of a database that has one participant.
     *
     * @throws IllegalArgumentException if the pool's URL names a database that cannot take part, such as H2 or Oracle,
     *     or if the pool belongs to JTA, as Atomikos's does, and Agroal in Quarkus or WildFly
     */
    public ConcordatDataSource(DataSource pool) {
        this(new Pool(checkSupported(Objects.requireNonNull(pool, "pool")), null, false), false);
    }

    /**
     * Like the constructor, but accepts any URL. It is for {@link TestMode}, which works with databases such as H2. In any
     * other run, a database that cannot take part is refused at its first use.
     */
    public static ConcordatDataSource ofAnyDatabase(DataSource pool) {
        return new ConcordatDataSource(new Pool(Objects.requireNonNull(pool, "pool"), null, false), false);
    }

    private static DataSource checkSupported(DataSource pool) {
        if (KnownPools.belongsToJta(pool)) {
            throw new IllegalArgumentException(pool.getClass().getName() + " belongs to JTA, whose transactions cannot"
                    + " take part in Concordat's. Replace it by an ordinary pool, such as HikariCP, as"
                    + " docs/guides/from-jta.md shows. Quarkus is not supported, because its Hibernate would bypass"
                    + " that pool and commit alone");
        }

        KnownPools.unsupportedDriver(pool).ifPresent(driver -> {
            throw new IllegalArgumentException("the URL of this pool starts with " + driver + ", but only PostgreSQL,"
                    + " MariaDB and MySQL can take part in transactions. A test can use @ConcordatTestMode in Spring,"
                    + " and otherwise ConcordatDataSource.ofAnyDatabase. If all statements of this pool may commit alone,"
                    + " do not wrap it; in Spring, set concordat.data-sources.BEAN.enabled=false");
        });
        return pool;
    }

    private ConcordatDataSource(Pool pool, boolean strict) {
        Admission.HAS_WRAPPED.set(true);
        this.pool = pool;
        this.strict = strict;
    }

    /** Returns a wrapper for one of the database's several participants: 1 to 64 of [a-z0-9-], or null for the only one. */
    public ConcordatDataSource withParticipant(String name) {
        if (name != null && !Receipt.isParticipant(name)) {
            throw new IllegalArgumentException("participant must be 1 to 64 of [a-z0-9-], not \"" + name + "\"");
        }
        return new ConcordatDataSource(pool.withParticipant(name), strict);
    }

    /**
     * Returns a wrapper that refuses statements which may have lost their transaction: those that are neither in a run,
     * nor in a request without a transaction, nor in {@link Concordat#outside}.
     */
    public ConcordatDataSource withStrict(boolean on) {
        return new ConcordatDataSource(pool, on);
    }

    /** Returns a wrapper that trusts all connections of the pool to have the same database, user and settings. */
    public ConcordatDataSource withPlainPool(boolean on) {
        return new ConcordatDataSource(pool.withPlain(on), strict);
    }

    @Override
    public Connection getConnection() throws SQLException {
        return ConnectionHandle.open(pool, strict);
    }

    /** Returns a connection that cannot take part. So this fails in a run, and if the data source is strict. */
    @Override
    public Connection getConnection(String username, String password) throws SQLException {
        if (!Context.isOutside() && (strict || Context.current() != null)) {
            throw new SQLFeatureNotSupportedException("a connection with its own credentials would commit alone;"
                    + " give that user a pool, or use Concordat.outside if its work may commit alone");
        }
        return pool.dataSource.getConnection(username, password);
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
