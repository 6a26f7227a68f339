package io.github.concordattx;

/** The isolation level of the database transactions that a route or a transaction function begins. */
public enum Isolation {
    /** The level of the first local transaction, or else that of the connection. */
    DEFAULT,
    READ_UNCOMMITTED,
    READ_COMMITTED,
    REPEATABLE_READ,
    SERIALIZABLE
}
