package io.github.concordattx.internal.localtx;

/**
 * The span of a local transaction or savepoint. Rolling back in the database cannot undo the service calls, payloads
 * and callbacks that the application added during that span, so the request must be told about the rollback.
 */
public interface RollbackScope {
    /** Reports that the application rolled the scope back. A commit does not need to be reported. */
    void rolledBack();
}
