package io.github.concordattx.internal.branch;

import io.github.concordattx.Isolation;
import java.sql.Connection;
import java.util.Arrays;
import java.util.Locale;

/** Translates isolation levels for JDBC and SQL, and compares them. */
public final class IsolationLevels {
    private IsolationLevels() {}

    /** Returns JDBC's constant, which grows with the strictness. */
    public static int toJdbc(Isolation level) {
        return switch (level) {
            case DEFAULT -> Connection.TRANSACTION_NONE;
            case READ_UNCOMMITTED -> Connection.TRANSACTION_READ_UNCOMMITTED;
            case READ_COMMITTED -> Connection.TRANSACTION_READ_COMMITTED;
            case REPEATABLE_READ -> Connection.TRANSACTION_REPEATABLE_READ;
            case SERIALIZABLE -> Connection.TRANSACTION_SERIALIZABLE;
        };
    }

    /** Returns DEFAULT for a vendor's own level, which none of the databases that take part has. */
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

    /** Returns the argument for the agent's routines, where NULL stands for the level of the session. */
    static String literal(Isolation level) {
        return level == Isolation.DEFAULT ? "NULL" : "'" + sql(level).toLowerCase(Locale.ROOT) + "'";
    }

    static String sql(Isolation level) {
        return level.name().replace('_', ' ');
    }
}
