package io.github.concordattx.internal.adapters.jdbc;

import io.github.concordattx.ConcordatException;
import io.github.concordattx.Work;
import io.github.concordattx.internal.branch.Dialect;
import io.github.concordattx.internal.branch.IsolationLevels;
import io.github.concordattx.internal.branch.Pool;
import io.github.concordattx.internal.branch.SessionLocks;
import io.github.concordattx.internal.branch.SqlText;
import io.github.concordattx.internal.branch.Syntax;
import io.github.concordattx.internal.localtx.DecidingReads;
import io.github.concordattx.internal.localtx.Handle;
import io.github.concordattx.internal.localtx.OrdinaryWaits;
import io.github.concordattx.internal.localtx.Session;
import io.github.concordattx.internal.localtx.SqlTextScanner;
import io.github.concordattx.internal.request.Context;
import io.github.concordattx.internal.request.LostContext;
import io.github.concordattx.internal.request.OrdinaryRequest;
import io.github.concordattx.internal.request.Request;
import io.github.concordattx.internal.request.RunThread;
import io.github.concordattx.internal.support.ErrorNames;
import io.github.concordattx.internal.wire.RunState;
import io.github.concordattx.internal.wire.Survey;
import java.lang.reflect.InvocationHandler;
import java.lang.reflect.Method;
import java.sql.Connection;
import java.sql.DatabaseMetaData;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Savepoint;
import java.sql.Statement;
import java.sql.Wrapper;
import java.util.Locale;
import java.util.regex.Pattern;

/**
 * The JDBC connection proxy given to the application. Inside a run, it routes each method to the current request's
 * branch. Outside a run, it uses an ordinary pooled connection. State that outlives a run is kept in a {@link Handle}.
 */
public final class ConnectionHandle implements InvocationHandler {
    /** Matches statements that change the session beyond the current transaction, such as SET ROLE or USE. */
    private static final Pattern SETTING =
            Pattern.compile("(?i)\\s*+(SET(?!\\s+(LOCAL|TRANSACTION|CONSTRAINTS)\\b)|USE)\\b");

    final Connection proxy = Proxies.create(Pool.Wrapped.class, this);

    private final Handle handle;
    private final boolean strict;
    /**
     * Executes this connection's statements in a branch. {@code owner} is the request that the branch belongs to. Both
     * fields are null outside a run.
     */
    private Session session;

    private Request owner;
    /** The pooled connection that was closed with this one, or null. */
    private Connection released;

    private ConnectionHandle(Handle handle, boolean strict) {
        this.handle = handle;
        this.strict = strict;
    }

    /**
     * Opens a connection for the application. In strict mode, the connection rejects statements that are neither in a
     * run nor marked as outside work.
     */
    public static Connection open(Pool pool, DecidingReads decidingReads, boolean strict) throws SQLException {
        Request request = Context.joinedRequest();

        // If an ORM's id generator is asking for the connection, return one that bypasses the run. The generator
        // reserves a block of ids in a table, and if that reservation were rolled back with the run, the same ids would
        // be handed out twice.
        if (request != null && IdGenerators.isCalling(pool, request.classLoader)) {
            return pool.dataSource.getConnection();
        }

        // In a plain pool, all connections have the same database, user and settings, so inside a run the branch's
        // connection can stand in for any of them.
        if (pool.isPlain()) {
            return new ConnectionHandle(new Handle(pool, decidingReads, null), strict).connect();
        }

        // A routing data source whose target pools are already wrapped needs no second proxy.
        Connection connection = pool.dataSource.getConnection();
        return Pool.isWrapped(connection)
                ? connection
                : new ConnectionHandle(new Handle(pool, decidingReads, connection), strict).connect();
    }

    /**
     * Joins the branch or acquires a pooled connection without waiting for the first statement. Connection errors are
     * therefore thrown from {@code getConnection}, just as they are with an unwrapped pool.
     */
    private Connection connect() throws SQLException {
        try {
            if (route() == null) {
                handle.own();
            }
        } catch (ConcordatException e) {
            close();
            throw Proxies.toSql(e);
        }
        return proxy;
    }

    boolean owns(Connection connection) {
        return handle.owns(connection);
    }

    /**
     * Returns the session to use for the current JDBC call, or null outside a run. A {@link Session} executes this
     * connection's statements in a branch. The application can keep a connection open across runs, so this method
     * leaves the previous session and opens a new one whenever the thread's request has changed.
     */
    Session route() throws SQLException {
        Request request = Context.joinedRequest();
        if (session != null && !owner.equals(request)) {
            // The application may have passed this connection to a thread that has no current request. If we switched
            // to a pooled connection, that thread's statements would silently commit outside the transaction. On such a
            // thread, switching is safe in only two cases:
            //
            //   - The statements are marked as outside work.
            //   - The run has ended, and control has returned to the application.
            //
            // Otherwise, keep the session. It will reject statements once its request has ended.
            if (request == null && !Context.isOutside() && !owner.hasReturnedToCaller()) {
                return session; // The connection was passed to another thread, or outlived its request.
            }
            handle.leave(session);
            session = null;
            owner = null;
        }

        if (request != null && session == null) {
            handle.pool.checkUseInRun(request.run);
            if (handle.isInOwnTransaction() && request.run.role != RunState.Role.TEST) {
                throw request.run.refuse(
                        "connection-shared",
                        "this connection has a local transaction from before the run, which would commit independently."
                                + " Begin the local transaction inside the transaction function");
            }
            session = RunThread.waitFor(() -> request.open(handle));
            owner = request;
        }
        return session;
    }

    @Override
    public Object invoke(Object self, Method method, Object[] args) throws SQLException {
        if (method.getDeclaringClass() == Wrapper.class && args[0] == Pool.Wrapped.class) {
            return method.getName().equals("unwrap") ? proxy : true;
        }
        if (isClosedOutsideRun()) { // The pool decides which methods fail, and how.
            return Proxies.call(released, method, args);
        }

        Connection own = handle.ownIfAny();
        return switch (method.getName()) {
            case "toString" ->
                own != null ? own.toString() : "Concordat handle " + Integer.toHexString(System.identityHashCode(self));
            case "isClosed" -> handle.isClosed() || (own != null && own.isClosed());
            case "close" -> close();
            case "getWarnings", "clearWarnings" -> own == null ? null : Proxies.call(own, method, args);
            default -> dispatch(method, args);
        };
    }

    /** Executes a JDBC method inside or outside a run, and wraps any statement that it creates. */
    private Object dispatch(Method method, Object[] args) throws SQLException {
        if (handle.isClosed()) {
            if (method.getName().equals("isValid")) {
                return false;
            }
            throw new SQLException(
                    ErrorNames.message("unsupported-driver-feature", "the connection is closed"), "08003");
        }

        Session current = route();
        if (current != null && method.getDeclaringClass() == Wrapper.class && ((Class<?>) args[0]).isInstance(proxy)) {
            return method.getName().equals("unwrap") ? proxy : true;
        }

        Object result = current == null ? outside(method, args) : inside(current, method, args);
        switch (method.getName()) {
            case "setAutoCommit" -> handle.setAutoCommit((Boolean) args[0]);
            case "setReadOnly" -> handle.setReadOnly((Boolean) args[0]);
            default -> {}
        }
        if (result instanceof DatabaseMetaData metadata) {
            return wrap(metadata, current);
        }
        if (!(result instanceof Statement statement)) {
            return result;
        }

        if (current != null) {
            current.opened(statement);
        }
        String sql = args != null && args[0] instanceof String text ? text : "";

        boolean mayCombine = current != null && CombinedStatement.isCreatedBy(method, args) && current.mayCombine();
        CombinedStatement combined = mayCombine ? new CombinedStatement(current, statement, sql) : null;
        boolean mayWait = current != null
                ? current.mayWait(sql)
                : ordinaryWaits() != null && !SqlTextScanner.beginsWithWrite(sql);
        Bindings bindings = mayWait ? new Bindings(!method.getName().equals("createStatement")) : null;
        return Proxies.create(
                method.getReturnType(),
                new StatementHandle(this, current, handle.ownIfAny(), statement, sql, combined, bindings));
    }

    /** Returns null unless a statement outside a run may have to wait. */
    private OrdinaryWaits ordinaryWaits() {
        return handle.decidingReads.hasAny() ? OrdinaryRequest.currentWaits() : null;
    }

    /**
     * Proxies the metadata, which would otherwise hand out the pooled connection. A commit on that connection would
     * bypass the run. {@code origin} is null outside a run.
     */
    private DatabaseMetaData wrap(DatabaseMetaData metadata, Session origin) {
        return Proxies.create(DatabaseMetaData.class, (self, method, args) -> {
            Work<Object, SQLException> driver = () -> Proxies.call(metadata, method, args);
            Object result = origin == null ? driver.call() : origin.callDriver(driver);
            return method.getName().equals("getConnection") ? proxy : result;
        });
    }

    /**
     * Forwards a method to the pooled connection. It also tracks open transactions and session changes, which matter if
     * the application later uses this connection in a run. Note that {@code rollback(Savepoint)}, unlike
     * {@code rollback()}, leaves the transaction open.
     */
    private Object outside(Method method, Object[] args) throws SQLException {
        if (method.getName().equals("unwrap")) {
            LostContext.checkWork(); // The library would not see what the driver's own interface writes.
            handle.mayHaveTakenLock();
            handle.noteOwnWork();
        }
        Object result = Proxies.call(handle.own(), method, args);
        switch (method.getName()) {
            case "setAutoCommit" -> handle.setInOwnTransaction(args[0].equals(false));
            case "commit", "rollback" -> handle.setInOwnTransaction(handle.isInOwnTransaction() && args != null);
            case "setSchema", "setCatalog" -> handle.changedSettings();
            case "setSavepoint" -> handle.noteOwnWork();
            case "setTransactionIsolation" -> handle.setIsolation(IsolationLevels.fromJdbc((Integer) args[0]));
            default -> {}
        }
        return result;
    }

    /**
     * Tracks transactions and setting changes outside a run. This is called for every statement, so it parses only SQL
     * that looks as if it might change a setting.
     *
     * @param bindings null unless the statement may be a read that waits
     */
    void beforeStatementOutside(Statement statement, String sql, boolean isBatch, Bindings bindings)
            throws SQLException {
        if (strict) {
            LostContext.checkStrict();
        }
        LostContext.checkStatement(() -> !isBatch
                && SqlTextScanner.onlyReads(sql, Dialect.syntaxOf(handle.own()))
                && statement.getResultSetConcurrency() != ResultSet.CONCUR_UPDATABLE);
        handle.own(); // The statement may be older than a run that changed flags such as auto-commit. This applies
        // them.
        handle.setInOwnTransaction(!handle.autoCommit());
        if (SETTING.matcher(sql).lookingAt() || SqlTextScanner.callsSetConfigForSession(sql)) {
            handle.changedSettings();
        }

        noteTextOutside(sql);

        OrdinaryWaits waits = bindings == null ? null : ordinaryWaits();
        if (waits != null) {
            waits.before(handle, sql, statement, bindings);
        }
        handle.noteOwnWork();
    }

    /** Notes SQL that is sent outside a run, by itself or in a batch. */
    void noteTextOutside(String sql) throws SQLException {
        String lowerCase = sql.toLowerCase(Locale.ROOT);
        if (lowerCase.contains("advisory_lock") || lowerCase.contains("get_lock")) {
            handle.mayHaveTakenLock();
            SessionLocks.mark(handle.own());
        }
        if (lowerCase.contains("lock table") || lowerCase.contains("set transaction")) {
            handle.noteFragileState();
        }

        if (Survey.isOn()) {
            Syntax syntax = Dialect.syntaxOf(handle.own());
            Survey.statement(
                    null, sql, () -> SqlTextScanner.outline(sql, syntax).shape());
        }
    }

    /** Handles a method inside a run. Transaction control is emulated, because a real commit would end the branch. */
    private Object inside(Session current, Method method, Object[] args) throws SQLException {
        switch (method.getName()) {
            case "setAutoCommit" -> {
                if (!args[0].equals(handle.autoCommit())) {
                    current.switchAutoCommit((Boolean) args[0]);
                }
            }
            case "setReadOnly" -> {}
            case "setTransactionIsolation" -> current.setIsolation(IsolationLevels.fromJdbc((Integer) args[0]));
            case "setSchema" -> current.setSchema((String) args[0]);
            case "setCatalog" -> current.setCatalog((String) args[0]);
            case "commit" -> current.commit();
            case "releaseSavepoint" -> current.endSavepoint((Savepoint) args[0], false);
            case "rollback" -> {
                if (args == null) {
                    current.rollback();
                } else {
                    current.endSavepoint((Savepoint) args[0], true);
                }
            }
            default -> {
                return ask(current, method, args);
            }
        }
        return null;
    }

    /** Handles the remaining methods inside a run. Getters report the emulated state, not the physical connection's. */
    private Object ask(Session current, Method method, Object[] args) throws SQLException {
        Work<Object, SQLException> driver = () -> Proxies.call(current.connection(), method, args);
        return switch (method.getName()) {
            case "getAutoCommit" -> handle.autoCommit();
            case "isReadOnly" -> handle.readOnly();
            case "getTransactionIsolation" -> IsolationLevels.toJdbc(current.getIsolation());
            case "getSchema" -> current.getSchema();
            case "isValid" -> current.isValid((Integer) args[0]);
            case "setSavepoint" -> current.setSavepoint(args == null ? null : (String) args[0]);
            // The application may write through the driver's own interface, so the branch must begin first.
            case "unwrap" -> current.execute(SqlText.of(SqlText.Trait.WRITE), null, driver);
            default ->
                method.getName().startsWith("set")
                        ? current.configure(driver)
                        : current.use(() -> MovableStatement.create(current, method, args));
        };
    }

    /** Returns whether the application has closed a pooled connection, and is not in a run now. */
    boolean isClosedOutsideRun() {
        return released != null && Context.joinedRequest() == null;
    }

    private Object close() throws SQLException {
        if (session == null && !handle.isClosed()) {
            released = handle.ownIfAny();
        }
        handle.close(session);
        return null;
    }
}
