package io.github.concordattx.internal.adapters.jdbc;

import io.github.concordattx.internal.branch.Parameters;
import java.lang.reflect.Method;
import java.sql.Array;
import java.sql.PreparedStatement;
import java.sql.SQLException;
import java.util.Arrays;
import java.util.Calendar;
import java.util.Date;
import java.util.HashMap;
import java.util.List;
import java.util.Map;

/** Records calls such as {@code setInt(1, 42)}, so that they can be repeated on a statement of the library. */
final class Bindings implements Parameters {
    private record Binding(Method setter, List<Object> args, boolean isRepeatable) {}

    private final boolean isPrepared;
    private final Map<Integer, Binding> byIndex = new HashMap<>();

    Bindings(boolean isPrepared) {
        this.isPrepared = isPrepared;
    }

    /** Records a successful call of a statement's method, if it concerns the parameters. */
    void record(Method method, Object[] args) {
        if (method.getName().equals("clearParameters")) {
            byIndex.clear();
        } else if (method.getName().startsWith("set") && args.length >= 2 && args[0] instanceof Integer index) {
            List<Object> copy = Arrays.stream(args).map(Bindings::copy).toList();
            byIndex.put(index, new Binding(method, copy, copy.stream().allMatch(Bindings::isRepeatable)));
        }
    }

    /** Drivers take a value when it is bound, so the application may change it before it executes the statement. */
    @SuppressWarnings("JavaUtilDate")
    private static Object copy(Object value) {
        return switch (value) {
            case Date date -> date.clone();
            case Calendar calendar -> calendar.clone();
            case byte[] bytes -> bytes.clone();
            case null, default -> value;
        };
    }

    private static boolean isRepeatable(Object value) {
        return CombinedStatement.isImmutable(value)
                || value instanceof Date
                || value instanceof Calendar
                || value instanceof byte[]
                || value instanceof Array;
    }

    @Override
    public boolean isPrepared() {
        return isPrepared;
    }

    @Override
    public int count() {
        return byIndex.size();
    }

    @Override
    public boolean areRepeatable() {
        return byIndex.values().stream().allMatch(Binding::isRepeatable);
    }

    @Override
    public void bindTo(PreparedStatement statement, int offset) throws SQLException {
        for (Binding binding : byIndex.values()) {
            Object[] args = binding.args.toArray();
            args[0] = (Integer) args[0] + offset;
            Proxies.call(statement, binding.setter, args);
        }
    }
}
