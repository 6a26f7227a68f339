package io.github.concordattx.internal.localtx;

/** Tracks the calls, payloads and callbacks that the application adds during a local transaction or savepoint. */
public interface Scope {
    /** Reports that the application rolled the scope back. A commit does not need to be reported. */
    void rolledBack();
}
