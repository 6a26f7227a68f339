package io.github.concordattx;

import java.sql.Connection;
import java.util.Arrays;
import java.util.Locale;

/** The isolation level of the database transactions that a route or a transaction function begins. */
public enum Isolation {
    /** The level of the first local transaction, or else that of the connection. */
    DEFAULT(Connection.TRANSACTION_NONE),
    READ_UNCOMMITTED(Connection.TRANSACTION_READ_UNCOMMITTED),
    READ_COMMITTED(Connection.TRANSACTION_READ_COMMITTED),
    REPEATABLE_READ(Connection.TRANSACTION_REPEATABLE_READ),
    SERIALIZABLE(Connection.TRANSACTION_SERIALIZABLE);

    /** JDBC's constant, which grows with the strictness. */
    final int level;

    Isolation(int level) {
        this.level = level;
    }

    /** Returns DEFAULT for a vendor's own level, which none of the databases that take part has. */
    static Isolation of(int level) {
        return Arrays.stream(values())
                .filter(isolation -> isolation.level == level)
                .findAny()
                .orElse(DEFAULT);
    }

    Isolation orStricter(Isolation other) {
        return other.level > level ? other : this;
    }

    /** Returns the argument for the agent's routines, where NULL stands for the level of the session. */
    String literal() {
        return this == DEFAULT ? "NULL" : "'" + sql().toLowerCase(Locale.ROOT) + "'";
    }

    String sql() {
        return name().replace('_', ' ');
    }
}
