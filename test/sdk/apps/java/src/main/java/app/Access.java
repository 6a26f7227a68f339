package app;

import com.fasterxml.jackson.databind.JsonNode;
import io.github.concordattx.Action;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.util.Deque;
import javax.sql.DataSource;

/** The steps that depend on the database access. */
interface Access {
    /** The options of a local transaction. The isolation is a constant of JDBC, or -1 for the default. */
    record Options(int isolation, boolean readOnly) {
        static final Options DEFAULT = new Options(-1, false);

        static Options of(JsonNode step) {
            int isolation = switch (step.path("isolation").asText("")) {
                case "read-uncommitted" -> Connection.TRANSACTION_READ_UNCOMMITTED;
                case "read-committed" -> Connection.TRANSACTION_READ_COMMITTED;
                case "repeatable-read" -> Connection.TRANSACTION_REPEATABLE_READ;
                case "serializable" -> Connection.TRANSACTION_SERIALIZABLE;
                default -> DEFAULT.isolation;
            };
            return new Options(isolation, step.path("read_only").asBoolean(false));
        }
    }

    DataSource pool(String db);

    /** Runs the callback with the connection of the open local transaction, or with one of the pool. */
    <T> T withConnection(String db, Sql<T> callback) throws Exception;

    void begin(String db, Options options, String end, Action<Exception> steps) throws Exception;

    default void beginSeparate(String db, Options options, String end, Action<Exception> steps) throws Exception {
        new Jdbc(this::pool).beginSeparate(db, options, end, steps);
    }

    default void outer(String db, Action<Exception> steps) throws Exception {
        withoutInnermost(Jdbc.held(db), steps);
    }

    static <T> void withoutInnermost(Deque<T> open, Action<Exception> steps) throws Exception {
        T inner = open.pop();
        try {
            steps.run();
        } finally {
            open.push(inner);
        }
    }

    default void add(String db, long row, long n) throws Exception {
        update(db, "UPDATE accounts SET balance = balance + ? WHERE id = ?", n, row);
    }

    default void insert(String db, long row, long n) throws Exception {
        update(db, "INSERT INTO accounts (balance, id) VALUES (?, ?)", n, row);
    }

    default Object read(String db, long row, boolean lock) throws Exception {
        return withConnection(db, connection -> {
            try (PreparedStatement statement = connection.prepareStatement(
                    "SELECT balance FROM accounts WHERE id = ?" + (lock ? " FOR UPDATE" : ""))) {
                statement.setLong(1, row);
                ResultSet rows = statement.executeQuery();
                return rows.next() ? rows.getLong(1) : null;
            }
        });
    }

    private void update(String db, String sql, long n, long row) throws Exception {
        withConnection(db, connection -> {
            try (PreparedStatement statement = connection.prepareStatement(sql)) {
                statement.setLong(1, n);
                statement.setLong(2, row);
                return statement.executeUpdate();
            }
        });
    }

    /** Runs a step that only this variant has. */
    default void step(JsonNode step, Action<Exception> steps) throws Exception {
        throw new UnsupportedOperationException(step.toString());
    }

    interface Sql<T> {
        T apply(Connection connection) throws SQLException;

        default T applyAndCommit(Connection connection) throws SQLException {
            T result = apply(connection);
            if (!connection.getAutoCommit()) {
                connection.commit();
            }
            return result;
        }
    }
}
