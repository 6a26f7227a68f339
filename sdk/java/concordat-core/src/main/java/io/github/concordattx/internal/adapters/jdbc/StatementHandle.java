package io.github.concordattx.internal.adapters.jdbc;

import io.github.concordattx.Work;
import io.github.concordattx.internal.branch.SqlText;
import io.github.concordattx.internal.localtx.Session;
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

/** A statement of a {@link ConnectionHandle}. It passes everything that reaches the database through the session. */
final class StatementHandle implements InvocationHandler {
    private static final Set<String> MOVES = Set.of("next", "previous", "first", "last", "absolute", "relative");

    private final ConnectionHandle handle;
    /** Null if the statement was created outside a run, on the connection. */
    private final Session origin;

    private final Connection connection;
    private final Statement statement;
    private final String prepared;
    /** Null unless the statement may carry the begin of its branch. */
    private final FirstStatement first;
    /** The values that may name a setting or its scope, by their index. */
    private final Map<Integer, String> parameters = new HashMap<>();

    private final List<String> batch = new ArrayList<>();
    /** The text that was executed last. */
    private SqlText text;

    StatementHandle(
            ConnectionHandle handle,
            Session origin,
            Connection connection,
            Statement statement,
            String prepared,
            FirstStatement first) {
        this.handle = handle;
        this.origin = origin;
        this.connection = connection;
        this.statement = statement;
        this.prepared = prepared;
        this.first = first;
    }

    @Override
    public Object invoke(Object self, Method method, Object[] args) throws SQLException {
        String name = method.getName();
        if (name.equals("getConnection")) {
            return handle.proxy;
        }

        String sql = args != null && args[0] instanceof String given ? given : prepared;
        if (name.startsWith("execute")) {
            boolean moved = !Objects.equals(handle.route(), origin) || (origin == null && !handle.owns(connection));
            if (moved) {
                throw new SQLException("this statement was created in another transaction or outside any, and would"
                        + " run there. Create it where you execute it");
            }
            if (origin == null) {
                handle.beforeStatementOutside(sql);
            }
        }
        if (origin == null) {
            return Proxies.call(statement, method, args);
        }

        Work<Object, SQLException> driver =
                () -> first != null ? first.call(method, args) : Proxies.call(statement, method, args);
        Object result = inside(name, sql, args, driver);
        return result instanceof ResultSet rows ? wrap(rows, self) : result;
    }

    private Object inside(String name, String sql, Object[] args, Work<Object, SQLException> driver)
            throws SQLException {
        switch (name) {
            case "execute", "executeQuery", "executeUpdate", "executeLargeUpdate" -> {
                text = origin.parse(sql, parameters);
                boolean mayBeFirst = first != null && args == null;
                return origin.execute(text, statement, mayBeFirst ? first.execution(name, text, driver) : driver);
            }
            case "executeBatch", "executeLargeBatch" -> {
                text = origin.parse(prepared + "\n;" + String.join("\n;", batch), Map.of());
                batch.clear();
                return origin.execute(text, statement, driver);
            }
            case "getMoreResults" -> {
                return fetch(driver);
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

        // PostgreSQL's driver writes a large object when it is bound, so that must already be inside the transaction.
        boolean largeObject = setter.endsWith("lob") || value instanceof Blob || value instanceof Clob;
        return largeObject ? origin.execute(SqlText.of(SqlText.Trait.WRITE), null, driver) : driver.call();
    }

    private Object fetch(Work<Object, SQLException> driver) throws SQLException {
        return origin.fetch(text != null ? text : SqlText.of(), statement, driver);
    }

    /** Closing reads the rest of a streamed result, and frameworks ignore its errors. */
    private Object close(Work<Object, SQLException> driver) throws SQLException {
        try {
            return driver.call();
        } catch (SQLException e) {
            origin.run.failUnlessFailed("closing a result failed: " + e.getMessage(), e);
            throw e;
        }
    }

    private ResultSet wrap(ResultSet rows, Object owner) {
        return Proxies.create(ResultSet.class, (self, method, args) -> {
            Work<Object, SQLException> driver = () -> Proxies.call(rows, method, args);
            return switch (method.getName()) {
                case "getStatement" -> owner;
                case "close" -> close(driver);
                case "insertRow", "updateRow", "deleteRow" ->
                    origin.execute(SqlText.of(SqlText.Trait.WRITE), statement, driver);
                default -> MOVES.contains(method.getName()) ? fetch(driver) : driver.call();
            };
        });
    }
}
