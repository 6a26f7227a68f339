package io.github.concordattx;

import java.lang.reflect.Proxy;
import java.sql.Connection;
import java.sql.DatabaseMetaData;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.ResultSetMetaData;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.atomic.AtomicReference;
import javax.sql.DataSource;

/**
 * A fake pool that records one line per round trip, and fails any statement on the table "missing". Tests against real
 * databases are in test/sdk.
 */
public final class FakePostgres {
    private static final String RECEIPT = "shop=id:Run45678:q";

    public final List<String> trips = new CopyOnWriteArrayList<>();
    /** Like {@code trips}, but including the routines' arguments. */
    public final List<String> texts = new CopyOnWriteArrayList<>();

    final AtomicInteger inUse = new AtomicInteger();
    /** The answer to return when the library asks whether the branch has written. */
    public volatile boolean hasWritten;
    /** Whether name_branch finds nothing to prepare, unless it is told to. */
    volatile boolean onlyReads;
    /** The table for which every wait ends undecided, or null. */
    volatile String undecidedTable;

    volatile String notifyingCode;

    /** Whether the table concordat.setting has a row. */
    public volatile boolean listsSettings;
    /** What the connections say when they are asked whether they are closed. */
    public volatile boolean isClosed;
    /** Receives the SQL of each round trip, and can throw to inject an error. */
    public volatile Interceptor interceptor = sql -> {};

    public interface Interceptor {
        void accept(String sql) throws SQLException;
    }

    public final DataSource pool = fake(DataSource.class, (method, args) -> connect());

    private Connection connect() {
        inUse.incrementAndGet();
        AtomicBoolean autoCommit = new AtomicBoolean(true);
        AtomicReference<Connection> self = new AtomicReference<>();
        self.set(fake(Connection.class, (method, args) -> switch (method) {
            case "getMetaData" ->
                fake(DatabaseMetaData.class, (m, a) -> m.equals("getConnection") ? self.get() : "PostgreSQL");
            case "isWrapperFor" -> false;
            case "isClosed" -> isClosed;
            case "isValid" -> true;
            case "getNetworkTimeout" -> 0;
            case "getTransactionIsolation" -> Connection.TRANSACTION_REPEATABLE_READ;
            case "unwrap" -> self.get();
            case "getAutoCommit" -> autoCommit.get();
            case "setAutoCommit" -> autoCommit.getAndSet((Boolean) args[0]);
            case "rollback" -> trips.add("ROLLBACK");
            case "close" -> inUse.decrementAndGet();
            case "abort" -> trips.add("abort");
            case "setClientInfo" -> trips.add("SET application_name");
            case "createStatement" -> statement(null);
            case "prepareStatement" -> statement((String) args[0]);
            default -> throw new UnsupportedOperationException(method);
        }));
        return self.get();
    }

    /** Creates a fake statement. Pass the SQL for a prepared statement, and otherwise null. */
    private Statement statement(String prepared) {
        List<Object> parameters = new ArrayList<>();
        AtomicInteger fetchSize = new AtomicInteger();
        return fake(PreparedStatement.class, (method, args) -> switch (method) {
            case "setFetchSize" -> fetchSize.getAndSet((Integer) args[0]);
            case "getFetchSize" -> fetchSize.get();
            case "getConnection" -> null;
            case "setString", "setInt", "setBoolean", "setObject" -> parameters.add(args[1]);
            case "execute" -> {
                String sql = prepared != null ? prepared : (String) args[0];
                texts.add(sql);
                trips.add(sql.replace(", concordat.notifying_code()", "")
                        .replaceAll("SELECT branch, table_name FROM concordat.await_writers[^;]*", "await_writers")
                        .replaceAll("(?:SELECT|CALL) concordat\\.(\\w+)\\([^)]*\\)", "$1")
                        .replaceAll("; SELECT pg_catalog.pg_advisory_unlock_all.*", "")
                        .replace("::pg_catalog.text", "")
                        .replace("concordat_", "s"));
                interceptor.accept(sql);
                if (sql.contains("missing") || parameters.contains("missing")) {
                    throw new SQLException("no such table", "42P01");
                }
                if (listsSettings && sql.contains("begin_branch") && !sql.contains("remember_settings")) {
                    throw new SQLException("this database has settings to compare", "YC006");
                }
                yield sql.contains("SELECT concordat.") || sql.contains("SELECT coalesce(");
            }
            case "getResultSet" ->
                switch (lastStatement()) {
                    case "protected_reads", "exempt_locks" -> result("");
                    case "savepoint_has_written", "shared_reads_have_written" -> result(String.valueOf(hasWritten));
                    case "branch_outcome" -> result("committed");

                    case String last
                    when last.equals("await_writers") || last.equals("RELEASE SAVEPOINT swait") ->
                        undecidedTable == null ? result() : result("3/7", undecidedTable);
                    default ->
                        texts.getLast().contains("notifying_code")
                                ? result(onlyReads ? null : RECEIPT, notifyingCode)
                                : result(RECEIPT);
                };
            case "getUpdateCount" -> -1;
            default -> false;
        });
    }

    private String lastStatement() {
        return trips.get(trips.size() - 1).replaceFirst(".*; ", "");
    }

    private static ResultSet result(String... row) {
        AtomicBoolean more = new AtomicBoolean(row.length > 0);
        return fake(ResultSet.class, (method, args) -> switch (method) {
            case "next" -> more.getAndSet(false);
            case "getMetaData" -> fake(ResultSetMetaData.class, (m, a) -> row.length);
            default ->
                args == null
                        ? null
                        : row[(Integer) args[0] - 1]; // Boolean queries get the receipt too, and interpret it as false.
        });
    }

    interface Answer {
        Object apply(String method, Object[] args) throws SQLException;
    }

    static <T> T fake(Class<T> type, Answer answer) {
        return type.cast(Proxy.newProxyInstance(
                FakePostgres.class.getClassLoader(),
                new Class<?>[] {type},
                (self, method, args) -> switch (method.getName()) {
                    case "hashCode" -> System.identityHashCode(self);
                    case "equals" -> false;
                    default -> answer.apply(method.getName(), args);
                }));
    }
}
