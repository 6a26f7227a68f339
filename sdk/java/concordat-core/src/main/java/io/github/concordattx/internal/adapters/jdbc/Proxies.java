package io.github.concordattx.internal.adapters.jdbc;

import io.github.concordattx.ConcordatException;
import io.github.concordattx.internal.support.ErrorNames;
import java.lang.reflect.InvocationHandler;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.lang.reflect.Proxy;
import java.sql.SQLClientInfoException;
import java.sql.SQLException;
import java.util.Map;

/** Reflection helpers for the JDBC wrappers. Dynamic proxies also cover methods added by future JDBC versions. */
final class Proxies {
    private Proxies() {}

    /** Creates a proxy that uses identity equality and converts the library's exceptions to {@link SQLException}. */
    @SuppressWarnings("ReferenceEquality")
    static <T> T create(Class<T> type, InvocationHandler handler) {
        InvocationHandler outer = (self, method, args) -> {
            try {
                return switch (method.getName()) {
                    case "equals" -> self == args[0];
                    case "hashCode" -> System.identityHashCode(self);
                    default -> handler.invoke(self, method, args);
                };
            } catch (ConcordatException e) {
                throw declaredBy(method, toSql(e));
            } catch (SQLException e) {
                throw declaredBy(method, e);
            }
        };
        return type.cast(Proxy.newProxyInstance(Proxies.class.getClassLoader(), new Class<?>[] {type}, outer));
    }

    /** Converts an exception for setClientInfo, which declares only a subclass of {@link SQLException}. */
    private static SQLException declaredBy(Method method, SQLException e) {
        return method.getName().equals("setClientInfo") && !(e instanceof SQLClientInfoException)
                ? new SQLClientInfoException(e.getMessage(), e.getSQLState(), e.getErrorCode(), Map.of(), e)
                : e;
    }

    /** Converts an exception, preserving the SQLSTATE and vendor code that frameworks use to translate it. */
    static SQLException toSql(ConcordatException e) {
        return e.getCause() instanceof SQLException cause
                ? new SQLException(e.getMessage(), cause.getSQLState(), cause.getErrorCode(), e)
                : new SQLException(e.getMessage(), "25000", e);
    }

    static Object call(Object target, Method method, Object[] args) throws SQLException {
        try {
            return method.invoke(target, args);
        } catch (InvocationTargetException e) {
            switch (e.getCause()) {
                case SQLException cause -> throw cause;
                case Error cause -> throw cause;
                case RuntimeException cause -> throw cause;
                case null, default -> throw new SQLException(e.getCause());
            }
        } catch (IllegalAccessException e) {
            throw new LinkageError(ErrorNames.message("internal-error", "JDBC methods are public"), e);
        }
    }
}
