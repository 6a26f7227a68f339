package io.github.concordattx.internal.branch;

import java.util.concurrent.atomic.AtomicInteger;

/** What the application's statements have done in a branch, over all its calls. It decides how the branch ends. */
final class Effects {
    /** The number of statements whose SQL looked like a write, sent or not. It may be read without the branch's lock. */
    final AtomicInteger writeStatements = new AtomicInteger();

    /** Whether such a statement has reached the database. */
    boolean sentWrite;
    /** Whether an INSERT, UPDATE or DELETE has succeeded, in which case the branch is assumed to have written. */
    boolean changedRows;
    /** Whether the application may have read data, with a statement other than INSERT, UPDATE, DELETE or REPLACE. */
    boolean queried;
    /**
     * Whether a read has named a function or view that locks rows. In MariaDB and MySQL, such locks last until the
     * global commit only after a prepare.
     */
    boolean namedLockingCode;

    /** In PostgreSQL, the statements so far, unless the branch is sure to have written. */
    final SentTexts texts = new SentTexts();
}
