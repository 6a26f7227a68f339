package io.github.concordattx.internal.branch;

import java.util.List;
import java.util.Set;

/**
 * What the text of a statement reveals, as defined by {@code sdk/testdata/statements.json}. {@code SELECT debit(1)}
 * looks like a read and writes, so the text can make the library more careful, but never justifies undoing anything.
 *
 * @param localSettings the settings that end with the transaction. Like the next, these names are safe in a literal
 */
public record SqlText(
        Set<Trait> traits,
        Set<Form> forms,
        Set<String> localSettings,
        Set<String> sessionSettings,
        List<SavepointCommand> savepoints) {
    /** Stands for a setting whose name or scope the text does not tell. */
    public static final String UNKNOWN = "?";
    /** Stands for the default database of a session in MariaDB and MySQL. */
    public static final String CATALOG = "catalog";

    public enum Trait {
        /** Begins or ends a transaction, or removes the guards of the branch. */
        CONTROL,
        NOTIFY,
        /** Takes a session lock that cannot be kept until the global commit. */
        SESSION_LOCK,
        /** Takes a session lock of PostgreSQL. */
        ADVISORY_LOCK,
        /** Releases one. */
        ADVISORY_UNLOCK,
        /** May write or lock. */
        WRITE,
        /** Changes the state of the session. */
        SESSION,
        /** Limits its own wait for locks. */
        OWN_WAIT
    }

    /** The verb is "savepoint", "release" or "rollback". The name is SQL, with its quotes. */
    public record SavepointCommand(String verb, String name) {}

    /** What else the scanner notes about the statements of a text. */
    public enum Form {
        /** One starts with INSERT, UPDATE, DELETE or REPLACE. */
        ROW_CHANGE,
        /** One starts with anything else. */
        OTHER_COMMAND,
        /** One starts with SELECT or WITH. */
        QUERY,
        /** One has INSERT, UPDATE, DELETE or MERGE anywhere, as in a WITH clause. */
        CONTAINS_DML,
        READS_TABLES,
        SETS_ISOLATION,
        /** One takes an advisory lock of PostgreSQL for the transaction. */
        TRANSACTION_LOCK,
        /** One has the form of a plain read. */
        PLAIN,
        /** One has another form. */
        NOT_PLAIN
    }

    /** Describes a method of the driver, which has no text. */
    public static SqlText of(Trait... traits) {
        return new SqlText(Set.of(traits), Set.of(), Set.of(), Set.of(), List.of());
    }

    public static SqlText ofSessionSetting(String name) {
        return new SqlText(Set.of(Trait.SESSION), Set.of(), Set.of(), Set.of(name), List.of());
    }

    public boolean has(Form form) {
        return forms.contains(form);
    }

    public boolean has(Trait trait) {
        return traits.contains(trait);
    }

    /** Returns whether it only queries, as far as a text can tell. A view may still write or change a setting. */
    public boolean isPlainRead() {
        return has(Form.PLAIN) && !has(Form.NOT_PLAIN) && traits.isEmpty();
    }

    /** Returns whether it takes or releases a session lock of PostgreSQL. */
    public boolean changesAdvisoryLocks() {
        return has(Trait.ADVISORY_LOCK) || has(Trait.ADVISORY_UNLOCK);
    }

    boolean changesSettings() {
        return has(Trait.SESSION) || !localSettings.isEmpty();
    }

    /** Returns whether it looks like a write, and is more than a query that locks. */
    public boolean mayChangeRows() {
        return has(Trait.WRITE) && (!has(Form.QUERY) || has(Form.CONTAINS_DML));
    }

    /** Returns whether every statement starts with INSERT, UPDATE, DELETE or REPLACE. */
    public boolean onlyChangesRows() {
        return has(Form.ROW_CHANGE) && !has(Form.OTHER_COMMAND);
    }

    public boolean mayChangeReadOnlyDefault() {
        return sessionSettings.contains("default_transaction_read_only")
                || sessionSettings.contains(UNKNOWN)
                || (has(Trait.SESSION) && localSettings.contains(UNKNOWN));
    }

    public boolean onlyChangesSettings() {
        return changesSettings() && !has(Trait.WRITE) && !has(Form.READS_TABLES);
    }
}
