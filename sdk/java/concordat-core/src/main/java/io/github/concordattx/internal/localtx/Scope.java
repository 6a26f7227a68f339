package io.github.concordattx.internal.localtx;

/** The extent of a local transaction or savepoint, for what the application does outside the database meanwhile. */
public interface Scope {
    /** Reports that the application has rolled it back. A scope that commits needs no call. */
    void rolledBack();
}
