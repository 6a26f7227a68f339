package io.github.concordattx.internal.adapters.jdbc;

import io.github.concordattx.Work;
import io.github.concordattx.internal.branch.SqlText;
import io.github.concordattx.internal.localtx.Session;
import io.github.concordattx.internal.request.RunThread;
import io.github.concordattx.internal.support.ErrorNames;
import java.lang.reflect.InvocationHandler;
import java.lang.reflect.Method;
import java.sql.Blob;
import java.sql.Clob;
import java.sql.Connection;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;

/**
 * The proxy for a JDBC statement created by a {@link ConnectionHandle}. Inside a run, every method that reaches the
 * database goes through the connection's {@link Session}, which sets the necessary savepoints and rejects SQL that
 * cannot work in a branch.
 */
final class StatementHandle implements InvocationHandler {
    /** The ResultSet methods that may fetch rows from the database. */
    private static final Set<String> FETCHES =
            Set.of("next", "previous", "first", "last", "absolute", "relative", "afterLast", "isLast", "setFetchSize");

    private final ConnectionHandle handle;
    /** The session that created the statement, or null if it was created on {@code connection} outside a run. */
    private final Session origin;

    private final Connection connection;
    private final Statement statement;
    /** The SQL of a prepared or callable statement, or "" for a plain statement. */
    private final String prepared;
    /** Non-null only if the statement may be sent together with the library's SQL. */
    private final CombinedStatement combined;
    /** Non-null only if the statement may be a read that waits. */
    private final Bindings bindings;
    /**
     * Bound values by parameter index. The SQL scanner needs them to find the setting's name and scope in a call such
     * as set_config(?, ?, ?).
     */
    private final Map<Integer, String> parameters = new HashMap<>();

    private final List<String> batch = new ArrayList<>();
    /** The most recently executed SQL. */
    private SqlText text;

    StatementHandle(
            ConnectionHandle handle,
            Session origin,
            Connection connection,
            Statement statement,
            String prepared,
            CombinedStatement combined,
            Bindings bindings) {
        this.handle = handle;
        this.origin = origin;
        this.connection = connection;
        this.statement = statement;
        this.prepared = prepared;
        this.combined = combined;
        this.bindings = bindings;
    }

    @Override
    public Object invoke(Object self, Method method, Object[] args) throws SQLException {
        String name = method.getName();
        if (name.equals("getConnection")) {
            Proxies.call(statement, method, args); // This fails if the statement is closed.
            return handle.proxy;
        }

        String sql = args != null && args[0] instanceof String given ? given : prepared;
        if (name.startsWith("execute") && !(origin == null && handle.isClosedOutsideRun())) {
            // A statement is tied to the physical connection that created it. If the application's connection has since
            // entered or left a run, the statement would execute in the wrong transaction.
            boolean moved = !Objects.equals(handle.route(), origin) || (origin == null && !handle.owns(connection));
            if (moved) {
                throw new SQLException(ErrorNames.message(
                        "connection-shared",
                        "this statement was created in another transaction or outside any transaction,"
                                + " and would run there. Create it where you execute it"));
            }
            if (origin == null) {
                handle.beforeStatementOutside(statement, sql, name.endsWith("Batch"), readBindings(name, args));
            }
        }

        Work<Object, SQLException> driver = () -> callDriver(method, args);
        if (origin == null) {
            Object result = driver.call();
            if (name.equals("addBatch") && args != null) {
                handle.noteTextOutside(sql);
            }
            return result;
        }

        Object result = name.startsWith("execute")
                ? RunThread.waitFor(() -> inside(name, sql, args, driver))
                : inside(name, sql, args, driver);
        return result instanceof ResultSet rows ? wrap(rows, self) : result;
    }

    private Object callDriver(Method method, Object[] args) throws SQLException {
        Object result = combined != null ? combined.call(method, args) : Proxies.call(statement, method, args);
        if (bindings != null) {
            bindings.record(method, args);
        }
        return result;
    }

    /** Returns the parameters for an execute method, or null unless it is a proper way to run a read. */
    private Bindings readBindings(String method, Object[] args) {
        boolean returnsRows = method.equals("executeQuery") || method.equals("execute");
        return returnsRows && bindings != null && bindings.isPrepared() == (args == null) ? bindings : null;
    }

    /** Handles a method inside a run. {@code driver} invokes the same method on the underlying statement. */
    private Object inside(String name, String sql, Object[] args, Work<Object, SQLException> driver)
            throws SQLException {
        switch (name) {
            case "execute", "executeQuery", "executeUpdate", "executeLargeUpdate" -> {
                text = origin.parse(sql, parameters);
                boolean mayCombine = combined != null && args == null;
                Work<Object, SQLException> execution = mayCombine ? combined.execution(name, text, driver) : driver;
                return origin.execute(text, statement, readBindings(name, args), execution);
            }
            case "executeBatch", "executeLargeBatch" -> {
                // Scan the batch as one string. The newline keeps a trailing comment from hiding the next statement.
                text = origin.parse(prepared + "\n;" + String.join("\n;", batch), Map.of());
                batch.clear();
                return origin.execute(text, statement, driver);
            }
            case "getMoreResults" -> {
                return fetch(driver);
            }
            case "getMetaData", "getParameterMetaData", "getWarnings" -> {
                return origin.callDriver(driver); // These may send a command.
            }
            case "close" -> {
                origin.closed(statement);
                return close(driver);
            }
            case "addBatch" -> {
                if (args != null) {
                    batch.add(sql);
                }
            }
            case "clearBatch" -> batch.clear();
            default -> {
                if (name.startsWith("set") && args.length > 1 && args[0] instanceof Integer index) {
                    return bind(name, index, args[1], driver);
                }
            }
        }
        return driver.call();
    }

    private Object bind(String setter, int index, Object value, Work<Object, SQLException> driver) throws SQLException {
        parameters.put(index, value instanceof String || value instanceof Boolean ? value.toString() : null);

        // The PostgreSQL driver writes a large object as soon as it is bound, so binding counts as a write.
        boolean largeObject = setter.endsWith("lob") || value instanceof Blob || value instanceof Clob;
        return largeObject ? origin.execute(SqlText.of(SqlText.Trait.WRITE), null, driver) : driver.call();
    }

    private Object fetch(Work<Object, SQLException> driver) throws SQLException {
        return origin.fetch(text != null ? text : SqlText.of(), statement, driver);
    }

    /**
     * Closes a statement or result set, and fails the run on error. Closing can fail because it reads the rest of a
     * streamed result. Throwing the exception is not enough, because frameworks ignore errors from {@code close}.
     */
    private Object close(Work<Object, SQLException> driver) throws SQLException {
        try {
            return driver.call();
        } catch (SQLException e) {
            origin.run.failUnlessFailed("ignored-error", "closing a result failed: " + e.getMessage(), e);
            throw e;
        }
    }

    /** Proxies a result set, because fetching can hit a conflict and an updatable result set can write. */
    private ResultSet wrap(ResultSet rows, Object owner) {
        return Proxies.create(ResultSet.class, (self, method, args) -> {
            Work<Object, SQLException> driver = () -> Proxies.call(rows, method, args);
            return switch (method.getName()) {
                case "getStatement" -> owner;
                // MariaDB's driver skips the unread rows without its own lock, and could take another thread's
                // response.
                case "close" -> origin.callDriver(() -> close(driver));
                case "insertRow", "updateRow", "deleteRow" ->
                    origin.execute(SqlText.of(SqlText.Trait.WRITE), statement, driver);
                default -> FETCHES.contains(method.getName()) ? fetch(driver) : driver.call();
            };
        });
    }
}
