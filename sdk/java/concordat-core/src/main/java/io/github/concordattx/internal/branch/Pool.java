package io.github.concordattx.internal.branch;

import io.github.concordattx.Isolation;
import io.github.concordattx.internal.branch.TrackedSettings.SettingsList;
import io.github.concordattx.internal.wire.Receipt;
import io.github.concordattx.internal.wire.RunState;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.Collections;
import java.util.Map;
import java.util.Set;
import java.util.WeakHashMap;
import java.util.concurrent.ConcurrentHashMap;
import java.util.regex.Pattern;
import javax.sql.DataSource;

/** A connection pool wrapped by the application, with cached facts about its driver and database. */
public final class Pool {
    /** Marks the connections that a wrapped data source hands out. */
    public interface Wrapped extends Connection {}

    public final DataSource dataSource;
    /** The configured participant name, or null if the database is registered under only one name. */
    final String participant;
    /** Whether the application has declared that the connections are interchangeable; see {@link #isPlain}. */
    private final boolean declaredPlain;
    /** Whether the library recognizes the pool's class, and so knows that its connections are interchangeable. */
    private final boolean known;
    /** The auto-commit mode of connections fresh from the pool. */
    private volatile boolean autoCommit = true;
    /**
     * The latest receipt that PostgreSQL returned on each physical connection. The library reuses the part that is the
     * same for every branch, so that it can build the next receipt without a round trip. A stale entry is never used:
     * the restart or failover that invalidates it also closes its connection.
     */
    public final Map<Connection, Receipt> lastReceipts = Collections.synchronizedMap(new WeakHashMap<>());
    /**
     * The isolation levels at which a PostgreSQL branch has begun successfully.
     *
     * <p>The library can save a round trip by sending BEGIN together with the application's first statement. If that
     * round trip fails, however, it is harder to tell which part caused the error. The library therefore combines the
     * two only at levels that have already worked. Each level is tracked separately, because a server may reject just
     * one of them. For example, a standby rejects only SERIALIZABLE.
     */
    final Set<Isolation> provenLevels = ConcurrentHashMap.newKeySet();
    /** Whether the database is PostgreSQL. It is false until the first branch has connected. */
    volatile boolean knownAsPostgres;
    /**
     * Whether the MariaDB driver's transactionReplay option is known to be off. That option makes the driver repeat a
     * transaction after reconnecting.
     */
    volatile boolean knownWithoutReplay;
    /** What the database has reported about its settings. */
    volatile SettingsList settingsList = SettingsList.NONE;
    /**
     * The database's participant name, or null if it is not yet known. Failure reports use it when a branch does not
     * know its own participant. In PostgreSQL, the name is queried after a failure. In MariaDB and MySQL, it is taken
     * from the latest receipt.
     */
    volatile String onlyParticipant;

    /** How an ordinary request waits in this database, or null until a branch has begun. */
    volatile Writers writers;
    /** The patterns that the database has last reported, kept so that they are compiled only when they change. */
    volatile StoredCode storedCode = StoredCode.NONE;

    volatile Pattern notifyingCode;

    public Pool(DataSource dataSource, String participant, boolean declaredPlain) {
        this.dataSource = dataSource;
        this.participant = participant;
        this.declaredPlain = declaredPlain;
        known = KnownPools.contains(dataSource);
    }

    public Pool withParticipant(String name) {
        return new Pool(dataSource, name, declaredPlain);
    }

    public Pool withPlain(boolean declared) {
        return new Pool(dataSource, participant, declared);
    }

    /** Returns whether the pool's connections are interchangeable: same database, user and settings. */
    public boolean isPlain() {
        return declaredPlain || known;
    }

    public boolean isKnownAsPostgres() {
        return knownAsPostgres;
    }

    public Writers writers() {
        return writers;
    }

    public boolean autoCommit() {
        return autoCommit;
    }

    /**
     * Copies the auto-commit mode from another wrapper of the same pool. A wrapper normally learns the mode when it
     * acquires a connection. But if the application wraps a pool twice, both wrappers share one branch, so only the
     * first wrapper acquires a connection. The second must copy the mode from the first.
     */
    public void inheritAutoCommit(Pool other) {
        autoCommit = other.autoCommit;
    }

    public Connection acquire() throws SQLException {
        Connection connection = dataSource.getConnection();
        try {
            autoCommit = connection.getAutoCommit();
            return connection;
        } catch (SQLException e) {
            try (connection) {
                throw e;
            }
        }
    }

    /**
     * Returns whether the pool runs a hook that could, for example, select a tenant for each connection it hands out.
     */
    public boolean mayChangeSessionAtCheckout() {
        return !declaredPlain && KnownPools.hasCheckoutHooks(dataSource);
    }

    /**
     * Returns whether a connection must be returned on the thread that acquired it. An unknown data source or an
     * application's pool hook may keep thread-local state.
     */
    public boolean mayDependOnThread() {
        return !known || KnownPools.hasCheckoutHooks(dataSource);
    }

    /**
     * Fails the run unless the connections are interchangeable, because a request runs all of its statements on the
     * first connection that it acquires.
     */
    public void checkUseInRun(RunState run) {
        if (!isPlain()) {
            throw run.refuse(
                    "tenant-changed",
                    dataSource.getClass().getName() + " is not a known pool, and may choose a database or tenant for"
                            + " each connection. If it does, wrap the pools behind it in ConcordatDataSource, or in"
                            + " Spring make them beans. ShardingSphere is not supported either way. If all its"
                            + " connections are alike, call withPlainPool(true), or in Spring set"
                            + " concordat.data-sources.BEAN.plain-pool=true; all statements in a request then use its"
                            + " first connection");
        }
    }

    public static boolean isWrapped(Connection connection) {
        try {
            return connection.isWrapperFor(Wrapped.class);
        } catch (SQLException unsupported) {
            return false;
        }
    }
}
