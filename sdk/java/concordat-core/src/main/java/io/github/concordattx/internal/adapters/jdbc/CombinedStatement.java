package io.github.concordattx.internal.adapters.jdbc;

import io.github.concordattx.Work;
import io.github.concordattx.internal.branch.Carrier;
import io.github.concordattx.internal.branch.SqlText;
import io.github.concordattx.internal.localtx.Session;
import java.lang.constant.Constable;
import java.lang.reflect.Method;
import java.math.BigDecimal;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.Arrays;
import java.util.Locale;
import java.util.Set;
import java.util.UUID;

/**
 * Saves a round trip by sending the library's SQL together with a {@code PreparedStatement} of the application: the
 * begin with the branch's first statement, a savepoint with the statement that needs it, and a wait with its read.
 *
 * <p>The SQL of a prepared statement cannot change. For one execution, this class therefore substitutes another
 * statement, which has the library's SQL as a prefix, and binds the same parameters to it. The optimization applies
 * only if the application has done nothing with the original but bind immutable values.
 */
final class CombinedStatement {
    /**
     * The maximum number of parameters in an eligible statement. Even with the prefix's parameters added, the total
     * stays within the limit of every driver version.
     */
    private static final int MAX_PARAMETERS = 32_000;

    /** The methods that concern the latest execution. */
    private static final Set<String> ABOUT_EXECUTION = Set.of(
            "getResultSet",
            "getUpdateCount",
            "getLargeUpdateCount",
            "getMoreResults",
            "getWarnings",
            "clearWarnings",
            "cancel");

    private final Session session;
    private final Statement original;
    private final String sql;
    private final Bindings bindings = new Bindings(true);

    /** Whether the application has so far done nothing with the statement but bind immutable values. */
    private boolean onlyBound = true;
    /** The combined statement if the latest execution used it, or null. Another thread may cancel it. */
    private volatile PreparedStatement substitute;

    CombinedStatement(Session session, Statement original, String sql) {
        this.session = session;
        this.original = original;
        this.sql = sql;
    }

    /** Returns whether a call on a connection prepares a statement with the default options. */
    static boolean isCreatedBy(Method method, Object[] args) {
        // Hibernate names the default type of result set for every query.
        return method.getName().equals("prepareStatement")
                && (args.length == 1
                        || (args.length == 3
                                && args[1].equals(ResultSet.TYPE_FORWARD_ONLY)
                                && args[2].equals(ResultSet.CONCUR_READ_ONLY)));
    }

    /** Forwards a JDBC call to either the original statement or its substitute. */
    Object call(Method method, Object[] args) throws SQLException {
        boolean wasOnlyBound = onlyBound;
        onlyBound = false; // Cleared first, in case the call throws.
        Object result = Proxies.call(target(method.getName(), args), method, args);

        if (wasOnlyBound && bindsImmutableValue(method, args)) {
            bindings.record(method, args);
            onlyBound = true;
        }
        return result;
    }

    private Statement target(String method, Object[] args) throws SQLException {
        PreparedStatement executed = substitute;
        if (executed == null) {
            return original;
        }

        boolean executesAgain = method.startsWith("execute") && args == null;
        if (executesAgain && hasOpenResult(executed)) {
            executed.getResultSet().close();
        }

        // With closeOnCompletion, closing the result set closes the substitute, and the original has to follow.
        // Only cancel may come from another thread, which could see a substitute that is being replaced.
        if (!method.equals("cancel") && executed.isClosed()) {
            original.close();
        } else if (method.equals("closeOnCompletion")) {
            executed.closeOnCompletion();
        }

        if (method.equals("close") || executesAgain) {
            closeSubstitute();
        }
        boolean describesResult = method.equals("getMetaData") && hasOpenResult(executed);
        return describesResult || ABOUT_EXECUTION.contains(method) ? executed : original;
    }

    /** Without an open result set, the driver would describe the statement's whole SQL, including the prefix. */
    private static boolean hasOpenResult(Statement statement) throws SQLException {
        ResultSet rows = statement.isClosed() ? null : statement.getResultSet();
        return rows != null && !rows.isClosed();
    }

    private void closeSubstitute() throws SQLException {
        Statement executed = substitute;
        substitute = null;
        if (executed != null) {
            session.closed(executed);
            executed.close();
        }
    }

    private static boolean bindsImmutableValue(Method method, Object[] args) {
        boolean binds = method.getName().startsWith("set") && args.length >= 2;
        return binds && Arrays.stream(args).allMatch(CombinedStatement::isImmutable);
    }

    static boolean isImmutable(Object value) {
        return value == null
                || value instanceof Constable // strings, boxed primitives and enums
                || value instanceof BigDecimal
                || value instanceof UUID
                || value.getClass().getPackageName().equals("java.time");
    }

    /**
     * Returns the action that implements a no-argument execute method, such as {@code executeUpdate()}. If the
     * statement is eligible for the optimization, the action is a {@link Carrier}, which lets the branch add its
     * prefix. Otherwise, this method returns the {@code alone} argument, which executes the original statement
     * unchanged.
     */
    Work<Object, SQLException> execution(String method, SqlText text, Work<Object, SQLException> alone)
            throws SQLException {
        boolean qualifies = onlyBound && isSingleAndFullyBound() && suitsMethod(method, text) && hasDefaultOptions();
        return qualifies ? new Carrier<>(alone, this::prepareSubstitute, () -> result(method)) : alone;
    }

    /** Returns the value that the named execute method would have returned on the original statement. */
    private Object result(String method) throws SQLException {
        return switch (method) {
            case "executeQuery" -> substitute.getResultSet();
            case "executeUpdate" -> substitute.getUpdateCount();
            case "executeLargeUpdate" -> substitute.getLargeUpdateCount();
            default -> substitute.getResultSet() != null;
        };
    }

    /**
     * Checks for a single statement with all parameters bound. Like {@link #suitsMethod}, this method searches the
     * raw SQL, so it also matches characters in literals and comments. Such a false match merely disables the
     * optimization, at the cost of a round trip.
     */
    private boolean isSingleAndFullyBound() {
        long placeholders = sql.chars().filter(c -> c == '?').count();
        return !sql.contains(";") && placeholders == bindings.count() && placeholders <= MAX_PARAMETERS;
    }

    /**
     * Checks that the statement is sure to return what the method expects: rows, or an update count. Otherwise the
     * driver would throw an exception for the original, but not for the substitute.
     */
    private boolean suitsMethod(String method, SqlText text) {
        String lowerCase = sql.toLowerCase(Locale.ROOT);
        boolean returnsRows =
                text.has(SqlText.Form.QUERY) && !text.has(SqlText.Form.CONTAINS_DML) && !lowerCase.contains("into");
        boolean returnsCount = text.onlyChangesRows() && !lowerCase.contains("returning");
        return switch (method) {
            case "executeQuery" -> returnsRows;
            case "execute" -> returnsRows || returnsCount;
            default -> returnsCount;
        };
    }

    /**
     * Checks that no driver property has set a query timeout or fetch size, which would also apply to the library's
     * prefix.
     */
    private boolean hasDefaultOptions() throws SQLException {
        return !original.isClosed() && original.getQueryTimeout() == 0 && original.getFetchSize() == 0;
    }

    /** Prepares the combined statement, and binds the application's parameters after those of the prefix. */
    private PreparedStatement prepareSubstitute(String prefix, int prefixParameters) throws SQLException {
        onlyBound = false;
        closeSubstitute();
        PreparedStatement combined = session.connection().prepareStatement(prefix + sql);
        session.opened(combined);
        substitute = combined;

        bindings.bindTo(combined, prefixParameters);
        return combined;
    }
}
