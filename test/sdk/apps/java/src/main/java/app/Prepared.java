package app;

import com.fasterxml.jackson.databind.JsonNode;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.ResultSetMetaData;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;

/** The step "prepared": calls methods of a PreparedStatement, and describes what each returns or throws. */
final class Prepared {
    private static volatile Statement latest;

    private Prepared() {}

    /** The field "calls" has a form such as "setInt 1 7, executeUpdate". All arguments are integers. */
    static String run(Connection connection, JsonNode step) throws SQLException {
        try (PreparedStatement statement = prepare(connection, step)) {
            latest = statement;
            List<String> results = new ArrayList<>();
            for (String call : step.get("calls").asText().split(", ")) {
                results.add(describe(invoke(statement, call.split(" "))));
            }
            return String.join(", ", results);
        }
    }

    private static PreparedStatement prepare(Connection connection, JsonNode step) throws SQLException {
        String sql = step.get("sql").asText();
        if (step.has("keys")) {
            return connection.prepareStatement(sql, Statement.RETURN_GENERATED_KEYS);
        }
        return step.has("type")
                ? connection.prepareStatement(sql, step.get("type").asInt(), ResultSet.CONCUR_READ_ONLY)
                : connection.prepareStatement(sql);
    }

    static void cancelLatest() throws SQLException {
        latest.cancel();
    }

    private static Object invoke(PreparedStatement statement, String[] call) {
        Object[] args = Arrays.stream(call).skip(1).map(Integer::valueOf).toArray();
        Method method = Arrays.stream(PreparedStatement.class.getMethods())
                .filter(m -> m.getName().equals(call[0]) && m.getParameterCount() == args.length)
                .findFirst()
                .orElseThrow();
        try {
            return method.invoke(statement, args);
        } catch (InvocationTargetException e) {
            return e.getCause();
        } catch (IllegalAccessException e) {
            throw new AssertionError(e);
        }
    }

    private static String describe(Object result) throws SQLException {
        if (result instanceof SQLException e) {
            return e.getSQLState() + " " + e + " caused by " + e.getCause();
        }
        if (result instanceof ResultSetMetaData columns) {
            return columns.getColumnLabel(1) + " of " + columns.getColumnCount();
        }
        if (!(result instanceof ResultSet rows)) {
            return String.valueOf(result);
        }

        try (rows) {
            List<String> column = new ArrayList<>();
            while (rows.next()) {
                column.add(rows.getString(1));
            }
            return column.toString();
        }
    }
}
