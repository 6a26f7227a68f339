package io.github.concordattx;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.assertj.core.api.Assertions.catchThrowable;

import java.lang.reflect.Array;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.lang.reflect.Proxy;
import java.sql.CallableStatement;
import java.sql.Connection;
import java.sql.DatabaseMetaData;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLClientInfoException;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Set;
import java.util.TreeSet;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.FutureTask;
import javax.sql.DataSource;
import org.h2.jdbc.JdbcConnection;
import org.h2.jdbcx.JdbcDataSource;
import org.junit.jupiter.api.Test;

/** Compares the JDBC wrappers with the objects that they wrap. The methods are those of the Java that runs the test. */
class JdbcWrappersTest {
    /** Thrown by the driver when the method under test reaches it. */
    private static final class Reached extends RuntimeException {
        private static final long serialVersionUID = 1;
    }

    private interface Opener {
        Object open(Connection connection) throws SQLException;
    }

    private final FakePostgres database = new FakePostgres();
    private final DataSource source =
            new ConcordatDataSource((DataSource) spy(DataSource.class, database.pool)).withPlainPool(true);
    private final DataSource h2 = ConcordatDataSource.ofAnyDatabase(h2());

    private volatile Method awaited;
    private Object[] awaitedArguments;

    private static DataSource h2() {
        JdbcDataSource h2 = new JdbcDataSource();
        h2.setURL("jdbc:h2:mem:");
        return h2;
    }

    /** Wraps one of the driver's objects, and those that it returns, so that they report the awaited call. */
    private Object spy(Class<?> type, Object target) {
        return Proxy.newProxyInstance(getClass().getClassLoader(), new Class<?>[] {type}, (self, method, args) -> {
            if (method.equals(awaited) && Arrays.equals(args == null ? new Object[0] : args, awaitedArguments)) {
                awaited = null;
                throw new Reached();
            }
            if (method.getName().equals("prepareCall")) {
                return spy(CallableStatement.class, ((Connection) target).prepareStatement((String) args[0]));
            }

            Object result = method.invoke(target, args);
            Class<?> returned = method.getReturnType();
            return returned.getPackageName().equals("java.sql") ? spy(returned, result) : result;
        });
    }

    /** Calls a method, and returns whether the driver received the same arguments. */
    private boolean reachesDriver(Object wrapper, Method method) throws IllegalAccessException {
        awaitedArguments = Arrays.stream(method.getParameterTypes())
                .map(JdbcWrappersTest::example)
                .toArray();
        awaited = method;
        try {
            method.invoke(wrapper, awaitedArguments);
            return false;
        } catch (InvocationTargetException e) {
            return e.getCause() instanceof Reached;
        } finally {
            awaited = null;
        }
    }

    private static Object example(Class<?> type) {
        if (type == String.class) {
            return "SELECT 1";
        }
        return type == Class.class ? Runnable.class : Array.get(Array.newInstance(type, 1), 0);
    }

    /** Calls each method of a type on a new object, and returns the names of those that do not reach the driver. */
    private Set<String> notForwarded(boolean inRun, Class<?> type, Opener opener) throws Exception {
        Set<String> names = new TreeSet<>();
        for (Method method : type.getMethods()) {
            Action<Exception> call = () -> {
                if (!reachesDriver(opener.open(source.getConnection()), method)) {
                    names.add(method.getName());
                }
            };
            if (inRun) {
                inRun(call);
            } else {
                call.run();
            }
        }
        return names;
    }

    private static void inRun(Action<Exception> work) throws Exception {
        IncomingRequest handler = Fixtures.incoming();
        try {
            handler.run(work);
        } finally {
            Fixtures.requestOf(handler).close();
        }
    }

    private static ResultSet query(Connection connection) throws SQLException {
        Statement statement = connection.createStatement();
        statement.execute("SELECT 1");
        return statement.getResultSet();
    }

    private void statementsAndResultsForwardEverything(boolean inRun) throws Exception {
        assertThat(notForwarded(inRun, Statement.class, Connection::createStatement))
                .isEmpty();
        assertThat(notForwarded(inRun, PreparedStatement.class, c -> c.prepareStatement("SELECT 1")))
                .isEmpty();
        assertThat(notForwarded(inRun, CallableStatement.class, c -> c.prepareCall("SELECT 1")))
                .isEmpty();
        assertThat(notForwarded(inRun, DatabaseMetaData.class, Connection::getMetaData))
                .isEmpty();
        assertThat(notForwarded(inRun, ResultSet.class, JdbcWrappersTest::query))
                .isSubsetOf(inRun ? Set.of("getStatement") : Set.of());
    }

    @Test
    void outsideARunEveryMethodReachesTheDriver() throws Exception {
        assertThat(notForwarded(false, DataSource.class, c -> source)).isEmpty();
        assertThat(notForwarded(false, Connection.class, c -> c)).isEmpty();
        statementsAndResultsForwardEverything(false);
    }

    @Test
    void inARunOnlyTheStateOfTheSharedConnectionIsEmulated() throws Exception {
        assertThat(notForwarded(true, DataSource.class, c -> source))
                .containsExactlyInAnyOrder("getConnection", "createConnectionBuilder");
        assertThat(String.join(" ", notForwarded(true, Connection.class, c -> c)))
                .isEqualTo(
                        "clearWarnings close commit getAutoCommit getWarnings isClosed isReadOnly releaseSavepoint"
                                + " rollback setAutoCommit setCatalog setReadOnly setSavepoint setSchema setTransactionIsolation");
        statementsAndResultsForwardEverything(true);
    }

    @Test
    void aClosedConnectionFailsAsTheOriginalDoes() throws Exception {
        assertThat(afterClose(h2)).isEqualTo(afterClose(h2()));
    }

    @Test
    void aTaskWithoutItsRunCanCloseAConnectionAgain() throws Exception {
        Connection connection = h2.getConnection();
        connection.close();

        FutureTask<Void> close = new FutureTask<>(() -> {
            connection.close();
            return null;
        });
        inRun(() -> {
            new Thread(Concordat.guard(close)).start();
            close.get();
        });
    }

    private static List<String> afterClose(DataSource pool) throws Exception {
        Connection connection = pool.getConnection();
        Statement statement = connection.createStatement();
        connection.close();

        List<String> results = new ArrayList<>();
        for (Method method : Connection.class.getMethods()) {
            Object[] args = Arrays.stream(method.getParameterTypes())
                    .map(JdbcWrappersTest::example)
                    .toArray();
            Throwable thrown = catchThrowable(() -> method.invoke(connection, args));
            results.add(method + " " + (thrown == null ? null : thrown.getCause()));
        }
        results.add(String.valueOf(catchThrowable(() -> statement.execute("SELECT 1"))));
        return results;
    }

    @Test
    void outsideARunUnwrapReturnsWhatThePoolReturns() throws Exception {
        try (Connection connection = h2.getConnection()) {
            assertThat(connection.unwrap(Connection.class)).isInstanceOf(JdbcConnection.class);
            assertThat(connection)
                    .hasToString(connection.unwrap(Connection.class).toString());
            assertThat(connection.getMetaData().getConnection()).isSameAs(connection);
        }
    }

    @Test
    void inARunNoObjectHandsOutTheBranchsConnection() throws Exception {
        inRun(() -> {
            Connection connection = source.getConnection();
            assertThat(connection.unwrap(Connection.class)).isSameAs(connection);
            assertThat(connection.getMetaData().getConnection()).isSameAs(connection);
            assertThat(query(connection).getStatement().getConnection()).isSameAs(connection);
        });
    }

    @Test
    void setClientInfoThrowsTheExceptionThatItDeclares() throws Exception {
        inRun(() -> {
            Connection connection = source.getConnection();
            connection.close();
            assertThatThrownBy(() -> connection.setClientInfo("a", "b")).isInstanceOf(SQLClientInfoException.class);
        });
    }

    @Test
    void aStatementKeepsItsFetchSize() throws Exception {
        inRun(() -> {
            Statement statement = source.getConnection().createStatement();
            statement.setFetchSize(50);
            statement.execute("SELECT 1");
            assertThat(statement.getFetchSize()).isEqualTo(50);
        });
    }

    /** A driver may read from the socket in close, and would then take the response to the other statement. */
    @Test
    void closingAResultWaitsForAnotherThreadsStatement() throws Exception {
        inRun(() -> {
            ResultSet rows = query(source.getConnection());
            FutureTask<Void> close = new FutureTask<>(() -> {
                rows.close();
                return null;
            });
            CompletableFuture<Boolean> closedMeanwhile = new CompletableFuture<>();
            database.interceptor = sql -> {
                if (sql.equals("UPDATE 1")) {
                    Thread closer = new Thread(close);
                    closer.start();
                    while (closer.isAlive() && closer.getState() != Thread.State.WAITING) {
                        Thread.onSpinWait();
                    }
                    closedMeanwhile.complete(close.isDone());
                }
            };

            source.getConnection().createStatement().execute("UPDATE 1");
            close.get();
            assertThat(closedMeanwhile).isCompletedWithValue(false);
        });
    }
}
