package io.github.concordattx.internal.adapters.jdbc;

import io.github.concordattx.Work;
import io.github.concordattx.internal.branch.BeginCarrier;
import io.github.concordattx.internal.branch.SqlText;
import io.github.concordattx.internal.localtx.Session;
import java.lang.constant.Constable;
import java.lang.reflect.Method;
import java.math.BigDecimal;
import java.sql.PreparedStatement;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.Arrays;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.UUID;

/**
 * A prepared statement that may become the first of its branch. Its text is fixed, so a substitute that starts with the
 * begin takes its place for one execution. Any call before that, except to bind an immutable value, rules that out.
 */
final class FirstStatement {
    /** Leaves room for the begin's parameters under the limit of every driver version. */
    private static final int MAX_PARAMETERS = 32_000;

    private static final Set<String> RESULT_GETTERS =
            Set.of("getResultSet", "getUpdateCount", "getLargeUpdateCount", "getMoreResults");

    private record Binding(Method setter, List<Object> args) {}

    private final Session session;
    private final Statement original;
    private final String sql;
    private final Map<Integer, Binding> bindings = new HashMap<>();

    private boolean onlyBound = true;
    /** Null unless it has had the latest execution. Another thread may cancel it. */
    private volatile PreparedStatement substitute;

    FirstStatement(Session session, Statement original, String sql) {
        this.session = session;
        this.original = original;
        this.sql = sql;
    }

    /** Passes a call of the application to the statement that it concerns. */
    Object call(Method method, Object[] args) throws SQLException {
        boolean wasOnlyBound = onlyBound;
        onlyBound = false; // also if the call fails
        Object result = Proxies.call(target(method.getName()), method, args);

        if (wasOnlyBound && bindsImmutableValue(method, args)) {
            bindings.put((Integer) args[0], new Binding(method, Arrays.asList(args)));
            onlyBound = true;
        }
        return result;
    }

    private Statement target(String method) throws SQLException {
        if (method.equals("close") || method.startsWith("execute")) {
            closeSubstitute();
        }

        boolean isAboutExecution =
                RESULT_GETTERS.contains(method) || method.endsWith("Warnings") || method.equals("cancel");
        return isAboutExecution ? Objects.requireNonNullElse(substitute, original) : original;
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
        return binds && Arrays.stream(args).allMatch(FirstStatement::isImmutable);
    }

    private static boolean isImmutable(Object value) {
        return value == null
                || value instanceof Constable // strings, boxed primitives and enums
                || value instanceof BigDecimal
                || value instanceof UUID
                || value.getClass().getPackageName().equals("java.time");
    }

    /** Turns the call of an execute method without arguments into a {@link BeginCarrier}, if it qualifies. */
    Work<Object, SQLException> execution(String method, SqlText text, Work<Object, SQLException> alone)
            throws SQLException {
        boolean qualifies = onlyBound && isSingleAndFullyBound() && onlyCounts(method, text) && hasDefaultOptions();
        return qualifies ? new BeginCarrier<>(alone, this::prepareSubstitute, () -> result(method)) : alone;
    }

    private Object result(String method) throws SQLException {
        return switch (method) {
            case "executeUpdate" -> substitute.getUpdateCount();
            case "executeLargeUpdate" -> substitute.getLargeUpdateCount();
            default -> substitute.getResultSet() != null;
        };
    }

    /** Like the next method, this also searches literals and comments. A false match only costs a round trip. */
    private boolean isSingleAndFullyBound() {
        long placeholders = sql.chars().filter(c -> c == '?').count();
        return !sql.contains(";") && placeholders == bindings.size() && placeholders <= MAX_PARAMETERS;
    }

    /** A result set would tie the two statements together, as with closeOnCompletion. */
    private boolean onlyCounts(String method, SqlText text) {
        boolean mayReturnRows = sql.toLowerCase(Locale.ROOT).contains("returning");
        return text.onlyChangesRows() && !mayReturnRows && !method.equals("executeQuery");
    }

    /** The driver's properties can set these two, which would also apply to the begin. */
    private boolean hasDefaultOptions() throws SQLException {
        return !original.isClosed() && original.getQueryTimeout() == 0 && original.getFetchSize() == 0;
    }

    private PreparedStatement prepareSubstitute(String prefix, int prefixParameters) throws SQLException {
        onlyBound = false;
        closeSubstitute();
        PreparedStatement combined = session.connection.prepareStatement(prefix + sql);
        session.opened(combined);
        substitute = combined;

        for (Binding binding : bindings.values()) {
            Object[] args = binding.args.toArray();
            args[0] = (Integer) args[0] + prefixParameters;
            Proxies.call(combined, binding.setter, args);
        }
        return combined;
    }
}
