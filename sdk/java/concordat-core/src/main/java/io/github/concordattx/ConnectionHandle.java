package io.github.concordattx;

import java.lang.reflect.InvocationHandler;
import java.lang.reflect.Method;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Savepoint;
import java.sql.Statement;
import java.sql.Wrapper;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.regex.Pattern;

/**
 * A connection as the application sees it. Each call goes to the branch of the thread's request, or outside a run to
 * a connection of its own. So a handle may outlive a run, or be older than it, as with JPA's open-in-view.
 */
final class ConnectionHandle implements InvocationHandler {
    /** Marks the proxies of this class. */
    public interface Wrapped extends Connection {}

    private static final Pattern SETTING =
            Pattern.compile("(?i)\\s*+(SET(?!\\s+(LOCAL|TRANSACTION|CONSTRAINTS)\\b)|USE)\\b");

    final Connection proxy = Proxies.create(Wrapped.class, this);
    /** The open statements of the session. A pool would close them with the connection. */
    final Set<Statement> statements = ConcurrentHashMap.newKeySet(0);

    /** The application has changed the schema or another setting, so no other physical connection can stand in. */
    volatile boolean hasSettings;
    /** A transaction that began outside a run is open. */
    boolean inOwnTransaction;

    // The flags that the application has set. They follow the handle into a run and out of it.
    Isolation isolation = Isolation.DEFAULT;
    private Boolean autoCommit;
    private Boolean readOnly;

    private final ConcordatDataSource source;
    private volatile Connection own;
    private boolean ownLacksFlags;
    private Session session;
    private volatile boolean closed;

    private ConnectionHandle(ConcordatDataSource source, Connection own) {
        this.source = source;
        this.own = own;
    }

    /** If own is null, the handle takes a connection from the pool unless its branch has one. */
    static Connection open(ConcordatDataSource source, Connection own) throws SQLException {
        ConnectionHandle handle = new ConnectionHandle(source, own);
        try {
            if (handle.route() == null) {
                handle.own();
            }
        } catch (ConcordatException e) {
            handle.close();
            throw Proxies.toSql(e);
        }
        return handle.proxy;
    }

    static boolean isHandle(Connection connection) {
        try {
            return connection.isWrapperFor(Wrapped.class);
        } catch (SQLException unsupported) {
            return false;
        }
    }

    boolean autoCommit() {
        return autoCommit != null ? autoCommit : source.autoCommit;
    }

    /** Another wrapper of the same pool may have taken the branch's connection, and only that one knows the mode. */
    void inheritAutoCommit(ConcordatDataSource wrapper) {
        source.autoCommit = wrapper.autoCommit;
    }

    boolean readOnly() {
        return readOnly != null && readOnly;
    }

    /** Gives the handle's own connection to a branch, so that a request does not need two. It may be null. */
    synchronized Connection lend() {
        Connection lent = own;
        own = null;
        return lent;
    }

    /** Offers a connection to the handle, and returns whether the handle will close it. */
    synchronized boolean take(Connection connection) {
        boolean wanted = !closed && own == null;
        if (wanted) {
            own = connection;
        }
        return wanted;
    }

    private Connection own() throws SQLException {
        if (own == null) {
            Connection fresh = source.acquire();
            if (!take(fresh)) {
                fresh.close();
            }
        }
        if (ownLacksFlags && !inOwnTransaction) {
            if (isolation != Isolation.DEFAULT) {
                own.setTransactionIsolation(isolation.level);
            }
            if (readOnly != null) {
                own.setReadOnly(readOnly);
            }
            own.setAutoCommit(autoCommit());
        }
        ownLacksFlags = false;
        return own;
    }

    /** Returns the session that this call belongs to, or null if it is outside a run. */
    Session route() throws SQLException {
        Request request = Context.currentRequest();
        if (session != null && !session.request.equals(request)) {
            if (request == null && !Context.isLocal() && !session.request.hasReturnedToCaller()) {
                return session; // The connection was passed to another thread, or kept after its request.
            }
            leaveSession();
        }

        if (request != null && session == null) {
            source.checkUseInRun(request);
            if (inOwnTransaction && request.role != Request.Role.TEST) {
                throw request.refuse("this connection has a local transaction from before the run, which would commit"
                        + " alone. Begin the local transaction inside the transaction function");
            }
            session = request.branch(source).open(this);
        }
        return session;
    }

    @SuppressWarnings("ReferenceEquality")
    private void leaveSession() throws SQLException {
        String id = session.request.id;
        if (!session.request.ended && session.inTransaction()) {
            throw new SQLException("this connection has an open local transaction in transaction " + id
                    + ". Use another connection for other work; in Spring, PROPAGATION_REQUIRES_NEW takes one");
        }
        // A fresh connection would silently run the next statement in the wrong schema or role.
        if ((hasSettings || inOwnTransaction) && own != session.connection) {
            throw new SQLException(
                    "the settings of this connection stay with transaction " + id + ". Use another connection",
                    "08003");
        }

        session.close();
        session = null;
        ownLacksFlags = true;
    }

    @Override
    public Object invoke(Object self, Method method, Object[] args) throws SQLException {
        return switch (method.getName()) {
            case "toString" -> "Concordat handle " + Integer.toHexString(System.identityHashCode(self));
            case "isClosed" -> closed || (own != null && own.isClosed());
            case "close" -> close();
            case "getWarnings", "clearWarnings" -> own == null ? null : Proxies.call(own, method, args);
            default -> dispatch(method, args);
        };
    }

    private Object dispatch(Method method, Object[] args) throws SQLException {
        if (closed) {
            if (method.getName().equals("isValid")) {
                return false;
            }
            throw new SQLException("the connection is closed", "08003");
        }
        if (method.getDeclaringClass() == Wrapper.class && ((Class<?>) args[0]).isInstance(proxy)) {
            return method.getName().equals("unwrap") ? proxy : true;
        }

        Session current = route();
        Object result = current == null ? outside(method, args) : inside(current, method, args);
        switch (method.getName()) {
            case "setAutoCommit" -> autoCommit = (Boolean) args[0];
            case "setReadOnly" -> readOnly = (Boolean) args[0];
            default -> {}
        }
        if (!(result instanceof Statement statement)) {
            return result;
        }

        if (current != null) {
            current.opened(statement);
        }
        String sql = args != null && args[0] instanceof String text ? text : "";
        return Proxies.create(method.getReturnType(), new StatementHandle(this, current, own, statement, sql));
    }

    private Object outside(Method method, Object[] args) throws SQLException {
        Object result = Proxies.call(own(), method, args);
        switch (method.getName()) {
            case "setAutoCommit" -> inOwnTransaction = args[0].equals(false);
            case "commit", "rollback" -> inOwnTransaction &= args != null;
            case "setSchema", "setCatalog" -> hasSettings = true;
            case "setTransactionIsolation" -> isolation = Isolation.of((Integer) args[0]);
            default -> {}
        }
        return result;
    }

    @SuppressWarnings("ReferenceEquality")
    boolean owns(Connection connection) {
        return own == connection;
    }

    /** Every statement outside a run passes here, so only a suspicious text is parsed. */
    void beforeStatementOutside(String sql) {
        source.checkUseOutsideRun();
        inOwnTransaction = !autoCommit();
        if (SETTING.matcher(sql).lookingAt()
                || (StatementHandle.callsSetConfig(sql)
                        && SqlText.parse(sql, false, Map.of()).has(SqlText.Trait.SESSION))) {
            hasSettings = true;
        }
    }

    private Object inside(Session current, Method method, Object[] args) throws SQLException {
        switch (method.getName()) {
            case "setAutoCommit" -> {
                if (!args[0].equals(autoCommit())) {
                    current.switchAutoCommit((Boolean) args[0]);
                }
            }
            case "setReadOnly" -> {}
            case "setTransactionIsolation" -> current.setIsolation(Isolation.of((Integer) args[0]));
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

    private Object ask(Session current, Method method, Object[] args) throws SQLException {
        Work<Object, SQLException> driver = () -> Proxies.call(current.connection, method, args);
        return switch (method.getName()) {
            case "getAutoCommit" -> autoCommit();
            case "isReadOnly" -> readOnly();
            case "getTransactionIsolation" -> current.getIsolation().level;
            case "getSchema" -> current.getSchema();
            case "setSavepoint" -> current.setSavepoint();
            // The application may write through the driver's own interface, so the branch must begin first.
            case "unwrap" -> current.execute(SqlText.of(SqlText.Trait.WRITE), null, driver);
            default -> method.getName().startsWith("set") ? current.configure(driver) : current.use(driver);
        };
    }

    private Object close() throws SQLException {
        closed = true;
        Connection connection = lend();
        try (connection) {
            for (Statement statement : statements) {
                statement.close();
            }
            statements.clear();
            if (session != null) {
                session.close();
            }
            return null;
        }
    }
}
