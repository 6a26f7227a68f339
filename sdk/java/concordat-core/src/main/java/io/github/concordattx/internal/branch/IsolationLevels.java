package io.github.concordattx.internal.branch;

import io.github.concordattx.Isolation;
import java.sql.Connection;
import java.util.Arrays;
import java.util.Locale;

/** The isolation levels of one branch. The static methods translate levels for JDBC and SQL, and compare them. */
public final class IsolationLevels {
    /** The level that the branch began with. DEFAULT stands for the connection's level. */
    Isolation ofBranch = Isolation.DEFAULT;
    /** The connection's default level, or null until it is needed. Reading it may cost a round trip. */
    Isolation ofConnection;
    /** Whether the branch runs at READ COMMITTED, although the two fields above stand for REPEATABLE READ. */
    boolean isLowered;

    IsolationLevels() {}

    /** Returns the JDBC constant for a level. Stricter levels have larger constants. */
    public static int toJdbc(Isolation level) {
        return switch (level) {
            case DEFAULT -> Connection.TRANSACTION_NONE;
            case READ_UNCOMMITTED -> Connection.TRANSACTION_READ_UNCOMMITTED;
            case READ_COMMITTED -> Connection.TRANSACTION_READ_COMMITTED;
            case REPEATABLE_READ -> Connection.TRANSACTION_REPEATABLE_READ;
            case SERIALIZABLE -> Connection.TRANSACTION_SERIALIZABLE;
        };
    }

    /** Converts a JDBC constant. Vendor-specific levels, which no supported database uses, map to DEFAULT. */
    public static Isolation fromJdbc(int constant) {
        return Arrays.stream(Isolation.values())
                .filter(level -> toJdbc(level) == constant)
                .findAny()
                .orElse(Isolation.DEFAULT);
    }

    static boolean isStricter(Isolation level, Isolation other) {
        return toJdbc(level) > toJdbc(other);
    }

    static Isolation stricter(Isolation first, Isolation second) {
        return isStricter(second, first) ? second : first;
    }

    /** Returns the SQL literal to pass to Concordat's stored routines, where NULL means the session's level. */
    static String literal(Isolation level) {
        return level == Isolation.DEFAULT ? "NULL" : "'" + sql(level).toLowerCase(Locale.ROOT) + "'";
    }

    static String sql(Isolation level) {
        return level.name().replace('_', ' ');
    }
}
