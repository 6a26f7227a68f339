package app;

import com.fasterxml.jackson.databind.JsonNode;
import io.github.concordattx.Action;
import io.github.concordattx.Concordat;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.SQLException;
import java.sql.Savepoint;
import java.sql.Statement;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.HashMap;
import java.util.Map;
import java.util.function.Function;
import javax.sql.DataSource;
import org.springframework.boot.SpringBootVersion;

/** Plain JDBC. Every variant uses it for the steps that hold a connection of their own. */
record Jdbc(Function<String, DataSource> pools) implements Access {
    /** The connections that this thread holds in each pool, the innermost first. */
    private static final ThreadLocal<Map<String, Deque<Connection>>> HELD = ThreadLocal.withInitial(HashMap::new);

    /**
     * HikariCP 5, which comes with Spring Boot 3.4, mistakes a rollback to a savepoint for the end of the transaction.
     * If the connection is closed next, the pool commits the earlier writes instead of rolling them back.
     */
    private static final boolean POOL_MAY_COMMIT_ON_CLOSE =
            SpringBootVersion.getVersion().startsWith("3.4.");

    static Deque<Connection> held(String db) {
        return HELD.get().computeIfAbsent(db, name -> new ArrayDeque<>());
    }

    @Override
    public DataSource pool(String db) {
        return pools.apply(db);
    }

    @Override
    public <T> T withConnection(String db, Sql<T> callback) throws SQLException {
        if (!held(db).isEmpty()) {
            return callback.apply(held(db).peek());
        }
        try (Connection connection = pool(db).getConnection()) {
            return callback.applyAndCommit(connection);
        }
    }

    @Override
    public void begin(String db, Options options, String end, Action<Exception> steps) throws Exception {
        if (held(db).isEmpty()) {
            beginSeparate(db, options, end, steps);
        } else if (held(db).peek().getAutoCommit()) {
            beginOn(held(db).peek(), end, steps);
        } else {
            nest(held(db).peek(), end, steps);
        }
    }

    /** Runs a local transaction on the connection of an enclosing step "connection". */
    private static void beginOn(Connection connection, String end, Action<Exception> steps) throws Exception {
        connection.setAutoCommit(false);
        boolean keep = false;
        try {
            steps.run();
            keep = !end.equals("rollback");
        } finally {
            if (!keep) {
                connection.rollback();
            }
            connection.setAutoCommit(true); // This commits.
        }
    }

    @Override
    public void beginSeparate(String db, Options options, String end, Action<Exception> steps) throws Exception {
        Connection connection = pool(db).getConnection();
        held(db).push(connection);
        try (Connection closed = end.equals("nothing") ? null : connection) {
            if (options.isolation() > 0) {
                connection.setTransactionIsolation(options.isolation());
            }
            if (options.readOnly()) {
                connection.setReadOnly(true);
            }
            connection.setAutoCommit(false);
            try {
                steps.run();
            } catch (Exception failure) {
                // In a global transaction, closing the connection must be enough, whatever the pool does.
                if (POOL_MAY_COMMIT_ON_CLOSE && !Concordat.inTransaction()) {
                    connection.rollback();
                }
                throw failure;
            }
            if (end.equals("commit")) {
                connection.commit();
            } else if (end.equals("rollback")) {
                connection.rollback();
            }
        } finally {
            held(db).pop();
        }
    }

    static void nest(Connection connection, String end, Action<Exception> steps) throws Exception {
        Savepoint savepoint = connection.setSavepoint();
        boolean keep = false;
        try {
            steps.run();
            keep = !end.equals("rollback");
        } finally {
            if (!keep) {
                connection.rollback(savepoint);
            }
        }
        connection.releaseSavepoint(savepoint);
    }

    /** Runs a step that calls the connection of an enclosing step directly. */
    static void onHeld(String db, JsonNode step, Action<Exception> steps) throws Exception {
        Connection connection = held(db).peek();
        switch (step.get("op").asText()) {
            case "auto_commit" -> connection.setAutoCommit(step.get("on").asBoolean());
            case "set_read_only" -> connection.setReadOnly(true);
            case "rollback" -> connection.rollback();
            case "savepoint" -> {
                Savepoint savepoint = connection.setSavepoint(step.get("name").asText());
                steps.run();
                switch (step.get("end").asText()) {
                    case "rollback" -> connection.rollback(savepoint);
                    case "rollback_in_sql" -> {
                        try (Statement statement = connection.createStatement()) {
                            statement.execute("ROLLBACK TO " + savepoint.getSavepointName());
                        }
                    }
                    default -> connection.releaseSavepoint(savepoint);
                }
            }
            case "batch" -> {
                try (Statement statement = connection.createStatement()) {
                    for (JsonNode sql : step.get("statements")) {
                        statement.addBatch(sql.asText());
                    }
                    statement.executeBatch();
                }
            }
            case "prepare_early" -> {
                String sql = step.get("sql").asText();
                try (PreparedStatement statement = connection.prepareStatement(sql)) {
                    steps.run();
                    statement.executeUpdate();
                }
            }
            default -> throw new UnsupportedOperationException(step.toString());
        }
    }

    /** Reads the first row of a result that the driver may stream, and runs the steps while the rest is unread. */
    static void stream(String db, JsonNode step, Action<Exception> steps) throws Exception {
        try (PreparedStatement statement =
                held(db).peek().prepareStatement(step.get("sql").asText())) {
            statement.setFetchSize(2);
            statement.executeQuery().next();
            steps.run();
        }
    }

    void connection(String db, String schema, Action<Exception> steps) throws Exception {
        try (Connection connection = pool(db).getConnection()) {
            held(db).push(connection);
            try {
                if (!schema.isEmpty()) {
                    connection.setSchema(schema);
                }
                steps.run();
            } finally {
                held(db).pop();
                if (!schema.isEmpty()) {
                    connection.setSchema("public");
                }
            }
        }
    }
}
