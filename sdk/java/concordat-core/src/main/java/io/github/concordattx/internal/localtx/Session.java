package io.github.concordattx.internal.localtx;

import io.github.concordattx.Isolation;
import io.github.concordattx.Work;
import io.github.concordattx.internal.branch.AwaitedRead;
import io.github.concordattx.internal.branch.Branch;
import io.github.concordattx.internal.branch.Dialect;
import io.github.concordattx.internal.branch.KnownPools;
import io.github.concordattx.internal.branch.Maintenance;
import io.github.concordattx.internal.branch.Parameters;
import io.github.concordattx.internal.branch.ReadWait;
import io.github.concordattx.internal.branch.SqlError;
import io.github.concordattx.internal.branch.SqlText;
import io.github.concordattx.internal.branch.SqlText.Trait;
import io.github.concordattx.internal.localtx.SavepointTransaction.Kind;
import io.github.concordattx.internal.localtx.SavepointTransaction.Mark;
import io.github.concordattx.internal.support.ErrorNames;
import io.github.concordattx.internal.wire.RunState;
import io.github.concordattx.internal.wire.Survey;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Savepoint;
import java.sql.Statement;
import java.util.EnumSet;
import java.util.HashMap;
import java.util.HashSet;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.function.Consumer;

/**
 * Represents one of the application's JDBC connections inside a run.
 *
 * <p>All connections that a request opens on a pool share one branch, and that database transaction must stay open
 * until the global commit. A session therefore does not pass {@code setAutoCommit}, {@code commit} or {@code rollback}
 * to the driver. It emulates them with savepoints, using one {@link SavepointTransaction} per local transaction.
 */
public final class Session {
    /** The connection properties that a pool may reset when a connection is returned. */
    private enum Namespace {
        SCHEMA,
        CATALOG;

        String get(Connection connection) throws SQLException {
            return this == SCHEMA ? connection.getSchema() : connection.getCatalog();
        }

        void set(Connection connection, String name) throws SQLException {
            if (this == SCHEMA) {
                connection.setSchema(name);
            } else {
                connection.setCatalog(name);
            }
        }
    }

    /** A change of schema or catalog, from the session's original value to its latest one. */
    private record Switch(String from, String to) {}

    public final RunState run;
    /** The connection's state that outlives the run, such as its auto-commit mode. */
    final Handle handle;

    /** The values that another session may have overwritten. */
    final Set<LastValues.Value> lost = EnumSet.noneOf(LastValues.Value.class);
    /** The highest {@link Handle#checkout} at the time of this session's latest statement. */
    long usedUntil;

    private final LocalBranch local;
    /** The shared branch. The library sends its own SQL through {@code ownRun}, which fails the run on error. */
    private final Branch branch;
    /** Decides which session's local transaction is <em>current</em>, that is, using the physical connection. */
    private final Overlap overlap;
    /**
     * Describes how this type of database behaves. Do not send SQL through this field, because its connection may
     * already have been released; use {@code branch.dialect()} instead.
     */
    private final Dialect dialect;

    /** The schema and catalog changes to revert when this session closes. */
    private final Map<Namespace, Switch> switches = new HashMap<>();
    /** The open local transaction, or null in auto-commit mode. */
    private volatile SavepointTransaction transaction;
    /** The default isolation level as reported by getTransactionIsolation, or null if it has not been reported. */
    private Isolation reportedIsolation;

    Session(LocalBranch local, Handle handle) {
        this.local = local;
        this.handle = handle;
        branch = local.branch;
        run = branch.run;
        overlap = local.overlap;
        dialect = branch.dialect();
        handle.pool.inheritAutoCommit(branch.pool);
        if (!handle.autoCommit()) {
            transaction = overlap.begin(Kind.IMPLICIT);

            // Only in test mode can a connection enter a run with a transaction already open.
            if (handle.inOwnTransaction) {
                overlap.setTestTransaction(transaction);
            }
        }
    }

    /** Returns the branch's physical connection. It changes if the begin has to wait for maintenance. */
    public Connection connection() {
        return dialect.connection;
    }

    /** Does something to the branch's {@link Maintenance} if the begin may still replace the connection. */
    public boolean beforeBegin(Consumer<Maintenance> action) {
        return branch.locked(() -> {
            boolean mayChange = branch.mayChangeConnection();
            if (mayChange) {
                action.accept(branch.maintenance());
            }
            return mayChange;
        });
    }

    /** Returns whether the application has begun a local transaction, explicitly or by executing a statement. */
    boolean inTransaction() {
        SavepointTransaction open = transaction;
        return open != null && (open.kind == Kind.EXPLICIT || open.thread != null);
    }

    /** Scans SQL to find out what it may do, such as write or change a setting. */
    public SqlText parse(String sql, Map<Integer, String> parameters) throws SQLException {
        SqlText text = SqlTextScanner.scan(sql, dialect.syntax(), parameters);
        if (!text.has(SqlText.Form.NEEDS_MODE)) {
            return text;
        }
        return SqlTextScanner.scan(
                sql, dialect.syntax(), parameters, use(() -> branch.dialect().modeForStrings()));
    }

    /** Calls a driver method that executes no statement. */
    public <T> T use(Work<T, SQLException> method) throws SQLException {
        return branch.use(method);
    }

    /** Like {@link #use}, for a method that must also work after the run has failed or ended. */
    public <T> T callDriver(Work<T, SQLException> method) throws SQLException {
        return branch.callDriver(method);
    }

    public boolean isValid(int seconds) throws SQLException {
        return use(() -> {
            boolean valid = connection().isValid(seconds);
            if (!valid) { // The driver has swallowed an exception.
                branch.afterError(new SQLException("the connection is not valid"));
            }
            return valid;
        });
    }

    /**
     * Sets a driver property, such as the network timeout. The library cannot revert such a change, so a held branch
     * cannot serve another call afterwards.
     */
    public <T> T configure(Work<T, SQLException> setter) throws SQLException {
        return use(() -> {
            local.calls.cannotRestoreSession();
            overlap.beforeSetter();
            branch.maintenance().keepConnection();
            return setter.call();
        });
    }

    /** Returns whether a statement may be sent in the same round trip as the library's SQL. */
    public boolean mayCombine() throws SQLException {
        return KnownPools.pipelinesStatements(connection());
    }

    /** Returns false if a statement is sure not to wait, so that its parameters need not be recorded. */
    public boolean mayWait(String sql) {
        return branch.hasReadWaits() && !SqlTextScanner.beginsWithWrite(sql);
    }

    /** Tracks a statement, so that it is closed with its connection or, in a hold, at the end of the call. */
    public void opened(Statement statement) {
        handle.statements.add(statement);
        local.statements.add(statement);
    }

    public void closed(Statement statement) {
        handle.statements.remove(statement);
        local.statements.remove(statement);
    }

    /** Executes an application statement. {@code statement} is null for driver methods that do not use one. */
    public <T> T execute(SqlText text, Statement statement, Work<T, SQLException> method) throws SQLException {
        return execute(text, statement, null, method);
    }

    /** Executes a statement that may wait for undecided branches, unless its {@code parameters} are null. */
    public <T> T execute(SqlText given, Statement statement, Parameters parameters, Work<T, SQLException> method)
            throws SQLException {
        if (Survey.isOn()) {
            Survey.statement(run.survey, given.sql(), () -> outline(given).shape());
        }

        T result = use(() -> {
            boolean isFirst = !branch.hasBegun();
            admit(given);
            SqlText text = Accesses.withStoredCode(given, dialect.storedCode(), () -> outline(given));

            ReadWaits.Planned planned = local.readWaits.plan(branch, handle.decidingReads, text, statement, parameters);
            ReadWait wait = planned == null ? null : planned.readWait();
            if (isFirst) {
                branch.start(handle.autoCommit(), text, wait);
            } else {
                overlap.restartIfNeeded(handle.autoCommit() ? null : openTransaction(), handle.isolation, text, wait);
            }

            try {
                return executeInBranch(text, statement, wait == null ? method : new AwaitedRead<>(wait, method));
            } finally {
                if (planned != null) {
                    local.readWaits.ended(planned);
                }
            }
        });

        if (given.savepoints().isEmpty()) { // An ORM rolls back to its savepoint after an error.
            run.setInvalidSql(null);
        }
        return result;
    }

    private Outline outline(SqlText text) {
        return SqlTextScanner.outline(text.sql(), dialect.syntax());
    }

    private <T> T executeInBranch(SqlText text, Statement statement, Work<T, SQLException> method) throws SQLException {
        checkSessionLocks(text);
        checkSavepointsExist(text);
        local.readWaits.beforeWrite(branch, handle.decidingReads, text);
        branch.beforeStatement(text);
        local.calls.beforeStatement(branch, text);
        if (handle.autoCommit()) {
            return executeAutoCommit(text, statement, method);
        }

        SavepointTransaction open = openTransaction();
        // Capture the read-only mode at the first statement (while open.thread is still null), because the
        // application may call setReadOnly until then.
        if (open.thread == null) {
            open.readOnly = handle.readOnly();
        }
        return overlap.execute(this, open, text, statement, method);
    }

    private SavepointTransaction openTransaction() {
        if (transaction == null) {
            transaction = overlap.begin(Kind.IMPLICIT);
        }
        return transaction;
    }

    /** Emulates auto-commit by running the statement in a local transaction of its own. */
    private <T> T executeAutoCommit(SqlText text, Statement statement, Work<T, SQLException> method)
            throws SQLException {
        SavepointTransaction single = overlap.begin(Kind.STATEMENT);
        single.readOnly = handle.readOnly() && dialect.appliesReadOnlyInAutoCommit() && text.mayChangeRows();
        try {
            T result = overlap.execute(this, single, text, statement, method);
            overlap.commit(single);
            return result;
        } catch (Throwable e) {
            // In real auto-commit mode, a statement has committed by the time that the driver rejects its result.
            boolean hasSucceeded = e instanceof SQLException error && SqlError.isUnexpectedResult(error);
            if (hasSucceeded && overlap.isCurrent(single) && !single.isAborted()) {
                overlap.commit(single);
            } else {
                branch.rollbackAfter(e, () -> overlap.rollback(single));
            }
            throw e;
        }
    }

    /** Rejects statements that cannot work inside a branch, and begins the branch if necessary. */
    private void admit(SqlText text) {
        if (text.has(Trait.CONTROL)) {
            throw run.refuse(
                    "transaction-control",
                    "a statement such as BEGIN, COMMIT, ROLLBACK or RESET ALL would split the transaction; use"
                            + " JDBC or framework transactions instead, which become savepoints");
        }
        if (text.has(Trait.NOTIFY)) {
            throw run.refuse(
                    "cannot-prepare",
                    "PostgreSQL cannot prepare NOTIFY, LISTEN or pg_notify; " + SqlError.ADVICE_FOR_NOTIFY);
        }
        if (text.has(SqlText.Form.SETS_ISOLATION)) {
            throw run.refuse(
                    "isolation-too-late",
                    "setting the isolation level in SQL has no effect once the request's transaction has"
                            + " begun. Set the isolation option of the route or of the transaction");
        }

        branch.begin(handle.isolation, handle.autoCommit());
    }

    private void checkSessionLocks(SqlText text) {
        if (text.has(Trait.SESSION_LOCK)) {
            throw run.refuse(
                    "session-lock",
                    "this session lock would be released before the global commit, and so would protect"
                            + " nothing. Use a row lock (SELECT ... FOR UPDATE). In PostgreSQL, you can also send the lock and"
                            + " the unlock as separate statements");
        }
        if (text.has(Trait.ADVISORY_LOCK)) {
            overlap.sharedState.takesSessionLock(this);
        }
    }

    /**
     * Rejects a statement that names a savepoint which this transaction has not set. In MariaDB and MySQL, the
     * savepoints of an earlier local transaction outlive it, and a rollback to one would undo committed work.
     */
    private void checkSavepointsExist(SqlText text) throws SQLException {
        if (text.savepoints().isEmpty() || !dialect.replacesSavepoints()) {
            return;
        }

        Set<String> setInText = new HashSet<>();
        for (SqlText.SavepointCommand command : text.savepoints()) {
            boolean isOpen = transaction != null && transaction.resolve(command) != null;
            if (command.verb().equals("savepoint")) {
                setInText.add(command.name());
            } else if (!isOpen && !setInText.contains(command.name())) {
                throw new SQLException(
                        ErrorNames.message(
                                "unsupported-driver-feature",
                                "savepoint " + command.name() + " does not exist in this transaction"),
                        "42000",
                        1305);
            }
        }
    }

    /**
     * Moves a result set's cursor. The driver may fetch rows while another local transaction is using the connection.
     */
    public <T> T fetch(SqlText text, Statement statement, Work<T, SQLException> method) throws SQLException {
        return use(() -> {
            try {
                return overlap.watch(text, statement, method);
            } catch (SQLException e) {
                if (overlap.isCurrent(transaction)) {
                    transaction.statementFailed();
                } else if (dialect.abortsAtFailure()) { // The error may have aborted another transaction's work.
                    run.failUnlessFailed("ignored-error", "reading a result failed: " + e.getMessage(), e);
                }
                throw e;
            }
        });
    }

    /** Ends or begins a local transaction, just before the connection's auto-commit mode changes. */
    public void switchAutoCommit(boolean on) throws SQLException {
        if (on && inTransaction()) {
            commit();
        }
        branch.lockedRun(() -> {
            rollback(false); // Any transaction that is still open has executed no statement.
            transaction = on ? null : overlap.begin(Kind.EXPLICIT);
        });
    }

    /**
     * Begins the next local transaction without waiting for its first statement. The application might call a service
     * before executing any SQL, and then roll back. The library needs to know that the call was part of the rolled-back
     * transaction.
     */
    private void beginNext() {
        transaction = handle.autoCommit() ? null : overlap.begin(Kind.IMPLICIT);
    }

    public void commit() throws SQLException {
        use(() -> {
            if (overlap.isCurrent(transaction) && transaction.isAborted()) {
                rollbackInsteadOfCommit();
            } else if (transaction != null) {
                overlap.commit(transaction);
                beginNext();
            }
            return null;
        });
    }

    /**
     * Turns the commit of an aborted transaction into a silent rollback, as PostgreSQL does. If the rollback discards
     * writes, the rest of the run must not commit without them.
     */
    private void rollbackInsteadOfCommit() {
        if (transaction.keptWrites > 0) {
            run.forbidSuccess(
                    "ignored-error",
                    "a local transaction wrote data and ignored a later error, so it was rolled back instead"
                            + " of committed. Let that error end the transaction, or put a savepoint around the statement that"
                            + " may fail (in Spring, propagation NESTED) and catch the error outside it");
        }
        rollback();
    }

    public void rollback() {
        branch.lockedRun(() -> {
            rollback(true);
            beginNext();
        });
    }

    /**
     * Rolls back the open local transaction, if any.
     *
     * @param includesCalls whether the application also means to undo the service calls, payloads and callbacks of that
     *     transaction. Rolling back to a savepoint cannot undo them, so the request is told about the rollback
     */
    private void rollback(boolean includesCalls) {
        SavepointTransaction open = transaction;
        transaction = null;
        if (open != null) {
            if (includesCalls && !handle.readOnly() && !run.hasEnded()) {
                open.scope.rolledBack();
            }
            overlap.rollback(open);
        }
    }

    void close() throws SQLException {
        branch.lockedRun(() -> {
            // Closing a connection rolls back its open transaction. If that rollback is deliberate, the application
            // also expects the transaction's service calls to be undone. But in a pool with auto-commit disabled, a
            // transaction is always open, so every close causes a rollback. The rollback therefore counts as deliberate
            // only if the transaction was begun explicitly or has written data.
            boolean isDeliberate = transaction != null
                    && (transaction.kind == Kind.EXPLICIT
                            || (overlap.isCurrent(transaction) && transaction.hasWritten()));
            rollback(isDeliberate);

            if (branch.isUsable() && !run.hasEnded()) {
                switchBack();
            }
            local.settings.close(this);
            overlap.sharedState.closed(this);
        });
    }

    /** Sets a savepoint. {@code name} is null for an unnamed one. */
    public Savepoint setSavepoint(String name) throws SQLException {
        return use(() -> {
            if (handle.autoCommit()) {
                throw new SQLException(
                        ErrorNames.message("unsupported-driver-feature", "a savepoint needs a local transaction"),
                        "25P01");
            }
            checkNotAborted();

            Mark mark = openTransaction().addMark(null);
            if (name != null) {
                transaction.nameMark(mark, name);
            }

            // If the transaction is not using the connection now, the savepoint is sent before its next statement.
            if (overlap.isCurrent(transaction)) {
                branch.ownRun(() -> branch.dialect().setSavepoint(mark.name()));
            }
            return mark;
        });
    }

    /** Rolls back to one of the application's savepoints, or releases it if {@code rollback} is false. */
    public void endSavepoint(Savepoint savepoint, boolean rollback) throws SQLException {
        if (run.failure() != null) {
            return; // The whole run will roll back, and another error would mask the first.
        }
        use(() -> {
            Mark mark = transaction != null && savepoint instanceof Mark given ? transaction.resolve(given) : null;
            if (mark == null) {
                throw new SQLException(
                        ErrorNames.message("unsupported-driver-feature", "the savepoint no longer exists"), "3B001");
            }

            if (overlap.isCurrent(transaction) && rollback) {
                branch.ownRun(() -> branch.dialect().rollbackTo(mark.name()));
            } else if (overlap.isCurrent(transaction)) {
                checkNotAborted();
                branch.ownRun(() -> branch.dialect().releaseSavepoint(mark.name()));
            }
            overlap.endMark(transaction, mark, rollback);
            return null;
        });
    }

    private void checkNotAborted() throws SQLException {
        if (overlap.isCurrent(transaction) && transaction.isAborted()) {
            throw new SQLException(
                    ErrorNames.message(
                            "ignored-error",
                            "current transaction is aborted, commands ignored until end of transaction block"),
                    "25P02");
        }
    }

    public Isolation getIsolation() throws SQLException {
        if (handle.isolation != Isolation.DEFAULT) {
            return handle.isolation;
        }
        reportedIsolation = use(branch::defaultIsolation);
        return reportedIsolation;
    }

    /** Sets the isolation level, which takes effect with the next statement. */
    public void setIsolation(Isolation level) {
        // Frameworks read the level, change it, and later set it back. Treat that last step as a return to the default,
        // rather than as an explicit choice of level.
        handle.isolation = level == reportedIsolation ? Isolation.DEFAULT : level;
    }

    /**
     * Returns the schema. The PostgreSQL driver sends a query to obtain it. Once the branch has begun, that query is
     * executed like an application statement, so that it sees the settings of this session's local transaction.
     */
    public String getSchema() throws SQLException {
        return !dialect.queriesSchema() || !branch.hasBegun()
                ? use(() -> connection().getSchema())
                : execute(SqlText.of(), null, () -> connection().getSchema());
    }

    public void setSchema(String name) throws SQLException {
        switchTo(Namespace.SCHEMA, name);
    }

    public void setCatalog(String name) throws SQLException {
        switchTo(Namespace.CATALOG, name);
    }

    /**
     * Switches the schema or catalog. The switch is executed like a statement, which ensures that the branch has begun.
     * Otherwise, the application might switch before the branch begins and switch back inside it. A rollback would then
     * undo only the second switch, and the pool's next user would get the wrong schema.
     */
    private void switchTo(Namespace namespace, String name) throws SQLException {
        if (run.failure() != null || run.hasEnded()) {
            // The run is over, so assume that the application is cleaning up. An exception could prevent it from
            // closing the connection. Skip the switch, but record that the connection's settings can no longer be
            // trusted.
            branch.lockedRun(local.settings::touch);
            handle.hasSettings = true;
            return;
        }
        execute(namespaceChange(), null, () -> {
            String from = switches.containsKey(namespace) ? switches.get(namespace).from : namespace.get(connection());
            namespace.set(connection(), name);
            return switches.put(namespace, new Switch(from, name));
        });
    }

    /** Resets the schema and catalog on close. The pool cannot do so, because the branch keeps the connection. */
    private void switchBack() throws SQLException {
        for (Namespace namespace : Namespace.values()) {
            Switch last = switches.remove(namespace);
            if (last != null && !Objects.equals(last.from, last.to)) {
                executeAutoCommit(namespaceChange(), null, () -> {
                    namespace.set(connection(), last.from);
                    return null;
                });
            }
        }
    }

    private SqlText namespaceChange() {
        return SqlText.ofSessionSetting(dialect.namespaceSetting());
    }
}
