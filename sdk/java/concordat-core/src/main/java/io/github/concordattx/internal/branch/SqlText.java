package io.github.concordattx.internal.branch;

import java.util.List;
import java.util.Set;

/**
 * The result of scanning an SQL string, as specified by {@code sdk/testdata/statements.json}. Scanning is only a
 * heuristic: {@code SELECT debit(1)} looks like a read, but writes. The library may use the result to be more cautious,
 * but never as proof that a statement wrote nothing.
 *
 * @param localSettings the settings changed for the current transaction. The names are safe to embed in an SQL literal
 * @param sessionSettings the settings changed for the session. These names are also safe to embed
 * @param accesses how the statements reach rows in MariaDB or MySQL, in order
 */
public record SqlText(
        String sql,
        Set<Trait> traits,
        Set<Form> forms,
        Set<String> localSettings,
        Set<String> sessionSettings,
        List<SavepointCommand> savepoints,
        List<Access> accesses) {
    /** A placeholder for a setting whose name or scope cannot be determined from the SQL. */
    public static final String UNKNOWN = "?";
    /** A pseudo-setting that represents the session's default database in MariaDB and MySQL. */
    public static final String CATALOG = "catalog";

    /** Effects that the SQL may have, and that need special handling in a branch. */
    public enum Trait {
        /** Begins or ends a transaction, or resets settings that the branch depends on, as RESET ALL does. */
        CONTROL,
        /** Uses PostgreSQL's LISTEN or NOTIFY, after which a transaction cannot be prepared. */
        NOTIFY,
        /** Takes a session lock that the library cannot keep until the global commit, such as MySQL's GET_LOCK. */
        SESSION_LOCK,
        /** Takes a PostgreSQL session-level advisory lock. */
        ADVISORY_LOCK,
        /** Releases a PostgreSQL session-level advisory lock. */
        ADVISORY_UNLOCK,
        /** May write or lock. */
        WRITE,
        /** Changes the state of the session. */
        SESSION,
        /** Sets its own lock timeout, for example with NOWAIT. */
        OWN_WAIT,
        /** Its last change of the lock timeout removes the application's limit, as RESET does. */
        DEFAULT_WAIT,
        /** Reads LAST_INSERT_ID() in MariaDB and MySQL. */
        READS_ID,
        /** Reads the session's last value of a sequence, as currval does. */
        READS_SEQUENCE,
        /** Calls a function that changes either, such as nextval. A write may change them too. */
        GENERATES_ID,
        /** Asks about the previous statement, as ROW_COUNT() does in MariaDB and MySQL. */
        READS_DIAGNOSTICS
    }

    /** The ways in which a statement of MariaDB or MySQL reaches rows. */
    public enum Access {
        /** May read from the snapshot. */
        READ,
        /** Locks the rows that it reads, and at REPEATABLE READ the gaps between them. */
        LOCK,
        /** Adds given rows. */
        INSERT,
        /** Updates or deletes matching rows of one table, and locks as {@link #LOCK} does. */
        SEARCH,
        /** Writes with a subquery or a join, whose rows only REPEATABLE READ is sure to lock. */
        JOIN
    }

    /** A savepoint statement. The verb is "savepoint", "release" or "rollback", and the name is a quoted identifier. */
    public record SavepointCommand(String verb, String name) {}

    /** Syntactic properties. An SQL string has a form if at least one of its statements does. */
    public enum Form {
        /** Starts with INSERT, UPDATE, DELETE or REPLACE. */
        ROW_CHANGE,
        /** Starts with any other command. */
        OTHER_COMMAND,
        /** Starts with anything but SELECT, UPDATE or DELETE. */
        MAY_INSERT,
        /** Starts with SELECT or WITH. */
        QUERY,
        /** Contains INSERT, UPDATE, DELETE or MERGE anywhere, for example in a WITH clause. */
        CONTAINS_DML,
        READS_TABLES,
        SETS_ISOLATION,
        /** Contains READ ONLY, or the name of a variable for it. */
        NAMES_READ_ONLY,
        /** Takes a PostgreSQL transaction-level advisory lock. */
        TRANSACTION_LOCK,
        /** Is a query whose function calls, if any, are all to built-in functions that have no side effects. */
        PLAIN,
        /** Is any statement that is not {@link #PLAIN}. */
        NOT_PLAIN,
        /** Follows another statement in the same string or batch. */
        NOT_FIRST,
        /** Has several readings, depending on the session's mode for strings. The result is for the likeliest. */
        NEEDS_MODE
    }

    /** Returns an instance with the given traits, for a JDBC method that uses the database but takes no SQL. */
    public static SqlText of(Trait... traits) {
        return new SqlText("", Set.of(traits), Set.of(), Set.of(), Set.of(), List.of(), List.of());
    }

    public static SqlText ofSessionSetting(String name) {
        return new SqlText("", Set.of(Trait.SESSION), Set.of(), Set.of(), Set.of(name), List.of(), List.of());
    }

    public SqlText withAccesses(List<Access> all) {
        return new SqlText(sql, traits, forms, localSettings, sessionSettings, savepoints, all);
    }

    public boolean has(Form form) {
        return forms.contains(form);
    }

    public boolean has(Trait trait) {
        return traits.contains(trait);
    }

    /**
     * Returns whether the SQL appears free of side effects. This is no guarantee: the SQL could read a view whose
     * definition calls a function, and that function could write data or change a setting.
     */
    public boolean isPlainRead() {
        return has(Form.PLAIN) && !has(Form.NOT_PLAIN) && traits.isEmpty();
    }

    /** Returns whether the SQL accesses rows, and in auto-commit mode behaves at READ COMMITTED as at REPEATABLE READ. */
    boolean suitsReadCommitted() {
        return !accesses.isEmpty() && !accesses.contains(Access.JOIN);
    }

    /** Returns whether the SQL takes or releases a PostgreSQL session-level advisory lock. */
    public boolean changesAdvisoryLocks() {
        return has(Trait.ADVISORY_LOCK) || has(Trait.ADVISORY_UNLOCK);
    }

    boolean changesSettings() {
        return has(Trait.SESSION) || !localSettings.isEmpty();
    }

    /** Returns whether the SQL may modify rows, as opposed to only locking them with SELECT FOR UPDATE. */
    public boolean mayChangeRows() {
        return has(Trait.WRITE) && (!has(Form.QUERY) || has(Form.CONTAINS_DML));
    }

    /** Returns whether this is a write other than UPDATE, DELETE or a locking read. */
    public boolean mayInsert() {
        boolean hasNoSql = forms.isEmpty(); // as with ResultSet.insertRow
        return has(Trait.WRITE) && (hasNoSql || has(Form.MAY_INSERT));
    }

    /** Returns whether every statement starts with INSERT, UPDATE, DELETE or REPLACE. */
    public boolean onlyChangesRows() {
        return has(Form.ROW_CHANGE) && !has(Form.OTHER_COMMAND);
    }

    /** Returns whether the SQL may change the session's default access mode (read-only or read-write). */
    public boolean mayChangeReadOnlyDefault() {
        return sessionSettings.contains("default_transaction_read_only")
                || sessionSettings.contains(UNKNOWN)
                || (has(Trait.SESSION) && localSettings.contains(UNKNOWN));
    }

    /** Returns whether the SQL changes settings without reading or writing any table, as a simple SET does. */
    public boolean onlyChangesSettings() {
        return changesSettings() && !has(Trait.WRITE) && !has(Form.READS_TABLES);
    }
}
