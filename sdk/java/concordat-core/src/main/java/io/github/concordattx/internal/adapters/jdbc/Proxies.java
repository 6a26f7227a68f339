package io.github.concordattx.internal.adapters.jdbc;

import io.github.concordattx.ConcordatException;
import java.lang.reflect.InvocationHandler;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.lang.reflect.Proxy;
import java.sql.SQLException;

/** The reflection behind the handles. A proxy also covers the methods that later versions of JDBC add. */
final class Proxies {
    private Proxies() {}

    /** Returns a proxy with its own identity, which throws the library's exceptions as JDBC's. */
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
                throw toSql(e);
            }
        };
        return type.cast(Proxy.newProxyInstance(Proxies.class.getClassLoader(), new Class<?>[] {type}, outer));
    }

    /** Keeps the SQLSTATE and the code of the database's error, by which frameworks translate it. */
    static SQLException toSql(ConcordatException e) {
        return e.getCause() instanceof SQLException cause
                ? new SQLException(e.getMessage(), cause.getSQLState(), cause.getErrorCode(), e)
                : new SQLException(e.getMessage(), "25000", e);
    }

    static Object call(Object target, Method method, Object[] args) throws SQLException {
        try {
            return method.invoke(target, args);
        } catch (InvocationTargetException e) {
            if (e.getCause() instanceof SQLException cause) {
                throw cause;
            } else if (e.getCause() instanceof Error cause) {
                throw cause;
            } else if (e.getCause() instanceof RuntimeException cause) {
                throw cause;
            }
            throw new SQLException(e.getCause());
        } catch (IllegalAccessException e) {
            throw new LinkageError("JDBC methods are public", e);
        }
    }
}
