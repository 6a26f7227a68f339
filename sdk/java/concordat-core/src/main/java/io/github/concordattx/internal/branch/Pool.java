package io.github.concordattx.internal.branch;

import io.github.concordattx.Isolation;
import io.github.concordattx.internal.wire.Receipt;
import io.github.concordattx.internal.wire.RunState;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.Collections;
import java.util.Map;
import java.util.Set;
import java.util.WeakHashMap;
import java.util.concurrent.ConcurrentHashMap;
import javax.sql.DataSource;

/** A pool that the application has wrapped, and what its branches have learnt about it. */
public final class Pool {
    /** Marks the connections that a wrapped data source hands out. */
    public interface Wrapped extends Connection {}

    public final DataSource dataSource;
    final String participant;
    private final boolean declaredPlain;
    private final boolean known;
    /** The mode in which the pool hands out connections. */
    private volatile boolean autoCommit = true;
    /**
     * The last receipt that PostgreSQL has returned on each of the driver's connections. The library can derive further
     * ones from it. A restart or failover makes a receipt outdated, but also ends its connection.
     */
    public final Map<Connection, Receipt> lastReceipts = Collections.synchronizedMap(new WeakHashMap<>());
    /** The levels at which a begin has succeeded in PostgreSQL. A standby, for one, refuses only SERIALIZABLE. */
    final Set<Isolation> provenLevels = ConcurrentHashMap.newKeySet();
    /** False until a branch has asked the driver. */
    volatile boolean knownAsPostgres;
    /** A branch has found that the driver replays no transactions on this pool's connections. */
    volatile boolean knownWithoutReplay;
    /** The routine begin_branch has said that the table concordat.setting has a row. This is never reset. */
    volatile boolean listsSettings;
    /** The name for reports, or null: what PostgreSQL has answered after a failure, or that of the last receipt. */
    volatile String onlyParticipant;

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

    /** Returns whether all its connections are alike. */
    public boolean isPlain() {
        return declaredPlain || known;
    }

    public boolean isKnownAsPostgres() {
        return knownAsPostgres;
    }

    public boolean autoCommit() {
        return autoCommit;
    }

    /** Another wrapper of the same pool may have taken the branch's connection, and only that one knows the mode. */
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

    public boolean mayChangeSessionAtCheckout() {
        return !declaredPlain && KnownPools.hasCheckoutHooks(dataSource);
    }

    /** An unknown data source, or an application's hook, may expect a connection to return on the thread that took it. */
    public boolean mayDependOnThread() {
        return !known || KnownPools.hasCheckoutHooks(dataSource);
    }

    public void checkUseInRun(RunState run) {
        if (!isPlain()) {
            throw run.refuse(
                    dataSource.getClass().getName() + " is not a known pool, and may choose a database or tenant for"
                            + " each connection. If it does, wrap the pools behind it in ConcordatDataSource, or in Spring make them"
                            + " beans. ShardingSphere is not supported either way. If all its connections are alike, call"
                            + " withPlainPool(true), or in Spring set concordat.data-sources.BEAN.plain-pool=true;"
                            + " all statements of a request then use its first connection");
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
