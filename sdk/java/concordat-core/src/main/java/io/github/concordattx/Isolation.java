package io.github.concordattx;

/** The isolation level of the database transactions that a route or a transaction function begins. */
public enum Isolation {
    /** Uses the level of the first local transaction, or the connection's default if that specifies none. */
    DEFAULT,
    READ_UNCOMMITTED,
    READ_COMMITTED,
    REPEATABLE_READ,
    SERIALIZABLE
}
