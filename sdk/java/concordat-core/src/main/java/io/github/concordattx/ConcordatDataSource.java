package io.github.concordattx;

import java.io.PrintWriter;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.SQLFeatureNotSupportedException;
import java.util.Collections;
import java.util.Map;
import java.util.Objects;
import java.util.WeakHashMap;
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
    final DataSource pool;
    final String participant;
    private final boolean strict;
    private final boolean declaredPlain;
    private final boolean plainPool;

    /** The mode in which the pool hands out connections. */
    volatile boolean autoCommit = true;
    /**
     * The last receipt that PostgreSQL has returned on each of the driver's connections. The library can derive further
     * ones from it. A restart or failover makes a receipt outdated, but also ends its connection.
     */
    final Map<Connection, Receipt> lastReceipts = Collections.synchronizedMap(new WeakHashMap<>());

    /** The name that PostgreSQL has given for reports, or null before the first failure. */
    volatile String onlyParticipant;

    /**
     * Wraps the pool of a database that has one participant.
     *
     * @throws IllegalArgumentException if the pool's URL names a database that cannot take part, such as H2 or Oracle
     */
    public ConcordatDataSource(DataSource pool) {
        this(checkDriver(Objects.requireNonNull(pool, "pool")), null, false, false);
    }

    /**
     * Like the constructor, but accepts any URL. It is for {@link TestMode}, which works with databases such as H2. In any
     * other run, a database that cannot take part is refused at its first use.
     */
    public static ConcordatDataSource ofAnyDatabase(DataSource pool) {
        return new ConcordatDataSource(Objects.requireNonNull(pool, "pool"), null, false, false);
    }

    private static DataSource checkDriver(DataSource pool) {
        KnownPools.unsupportedDriver(pool).ifPresent(driver -> {
            throw new IllegalArgumentException("the URL of this pool starts with " + driver + ", but only PostgreSQL,"
                    + " MariaDB and MySQL can take part in transactions. To let its statements commit alone, do not wrap"
                    + " it; in Spring, set concordat.data-sources.BEAN.enabled=false. A test can use @ConcordatTestMode in"
                    + " Spring, and otherwise ConcordatDataSource.ofAnyDatabase");
        });
        return pool;
    }

    private ConcordatDataSource(DataSource pool, String participant, boolean strict, boolean plainPool) {
        Service.HAS_WRAPPED.set(true);
        this.pool = pool;
        this.participant = participant;
        this.strict = strict;
        declaredPlain = plainPool;
        this.plainPool = plainPool || KnownPools.contains(pool);
    }

    /** Returns a wrapper for one of the database's several participants: 1 to 64 of [a-z0-9-], or null for the only one. */
    public ConcordatDataSource withParticipant(String name) {
        if (name != null && !Receipt.isParticipant(name)) {
            throw new IllegalArgumentException("participant must be 1 to 64 of [a-z0-9-], not \"" + name + "\"");
        }
        return new ConcordatDataSource(pool, name, strict, declaredPlain);
    }

    /**
     * Returns a wrapper that refuses statements which may have lost their transaction: those that are neither in a run,
     * nor in a request without a transaction, nor in {@link Concordat#local}.
     */
    public ConcordatDataSource withStrict(boolean on) {
        return new ConcordatDataSource(pool, participant, on, declaredPlain);
    }

    /** Returns a wrapper that trusts all connections of the pool to have the same database, user and settings. */
    public ConcordatDataSource withPlainPool(boolean on) {
        return new ConcordatDataSource(pool, participant, strict, on);
    }

    Connection acquire() throws SQLException {
        Connection connection = pool.getConnection();
        try {
            autoCommit = connection.getAutoCommit();
            return connection;
        } catch (SQLException e) {
            try (connection) {
                throw e;
            }
        }
    }

    boolean mayChangeSessionAtCheckout() {
        return !declaredPlain && KnownPools.hasCheckoutHooks(pool);
    }

    void checkUseInRun(Request request) {
        if (!plainPool) {
            throw request.refuse(
                    pool.getClass().getName() + " is not a known pool, and may choose a database or tenant for"
                            + " each connection. If it does, wrap the pools behind it in ConcordatDataSource, or in Spring make them"
                            + " beans. If all its connections are alike, call withPlainPool(true), or in Spring set"
                            + " concordat.data-sources.BEAN.plain-pool=true");
        }
    }

    void checkUseOutsideRun() {
        if (strict && !Context.isLocal()) {
            throw new ConcordatException.NoTransaction(
                    null,
                    "this data source is strict, and the thread has no transaction. Use Concordat.propagate for"
                            + " a task on another thread, or Concordat.local for work that should commit alone");
        }
    }

    @Override
    public Connection getConnection() throws SQLException {
        if (Concordat.isActive() && IdGenerators.isCalling()) {
            return pool.getConnection();
        }
        if (plainPool) {
            return ConnectionHandle.open(this, null);
        }

        // A router over wrapped pools needs nothing more.
        Connection connection = pool.getConnection();
        return ConnectionHandle.isHandle(connection) ? connection : ConnectionHandle.open(this, connection);
    }

    /** Returns a connection that cannot take part. So this fails in a run, and if the data source is strict. */
    @Override
    public Connection getConnection(String username, String password) throws SQLException {
        if (!Context.isLocal() && (strict || Context.current() != null)) {
            throw new SQLFeatureNotSupportedException("a connection with its own credentials would commit alone;"
                    + " give that user a pool, or use Concordat.local");
        }
        return pool.getConnection(username, password);
    }

    @Override
    public <T> T unwrap(Class<T> type) throws SQLException {
        return type.isInstance(this) ? type.cast(this) : pool.unwrap(type);
    }

    @Override
    public boolean isWrapperFor(Class<?> type) throws SQLException {
        return type.isInstance(this) || pool.isWrapperFor(type);
    }

    @Override
    public PrintWriter getLogWriter() throws SQLException {
        return pool.getLogWriter();
    }

    @Override
    public void setLogWriter(PrintWriter out) throws SQLException {
        pool.setLogWriter(out);
    }

    @Override
    public int getLoginTimeout() throws SQLException {
        return pool.getLoginTimeout();
    }

    @Override
    public void setLoginTimeout(int seconds) throws SQLException {
        pool.setLoginTimeout(seconds);
    }

    @Override
    public Logger getParentLogger() throws SQLFeatureNotSupportedException {
        return pool.getParentLogger();
    }
}
