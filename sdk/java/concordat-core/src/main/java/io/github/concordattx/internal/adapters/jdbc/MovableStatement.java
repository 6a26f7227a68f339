package io.github.concordattx.internal.adapters.jdbc;

import io.github.concordattx.internal.branch.Maintenance;
import io.github.concordattx.internal.localtx.Session;
import java.lang.reflect.InvocationHandler;
import java.lang.reflect.Method;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;

/**
 * A statement that the application has created before its branch began. If the begin has to wait for
 * {@link Maintenance}, the branch continues on another connection, where this class repeats the calls that created and
 * configured the statement.
 */
final class MovableStatement implements InvocationHandler, Maintenance.Movable {
    private record Invocation(Method method, List<Object> args) {
        Invocation(Method method, Object[] args) {
            this(method, args == null ? List.of() : Arrays.asList(args));
        }

        Object repeatOn(Object target) throws SQLException {
            return Proxies.call(target, method, args.toArray());
        }
    }

    private final Session session;
    private final Invocation creation;
    private final List<Invocation> configuration = new ArrayList<>();
    private volatile Statement statement;
    /** False once the statement is closed or the branch has begun. */
    private volatile boolean mayMove = true;

    private MovableStatement(Session session, Invocation creation, Statement statement) {
        this.session = session;
        this.creation = creation;
        this.statement = statement;
    }

    /** Calls a method of the branch's connection, and sees to it that its result survives a wait for maintenance. */
    static Object create(Session session, Method method, Object[] args) throws SQLException {
        Object result = Proxies.call(session.connection(), method, args);
        if (result instanceof Statement created) {
            MovableStatement movable = new MovableStatement(session, new Invocation(method, args), created);
            if (session.beforeBegin(maintenance -> maintenance.add(movable))) {
                return Proxies.create(method.getReturnType(), movable);
            }
        } else if (!CombinedStatement.isImmutable(result)) { // The metadata, for example, refers to its connection.
            session.beforeBegin(Maintenance::keepConnection);
        }
        return result;
    }

    @Override
    public Object invoke(Object self, Method method, Object[] args) throws SQLException {
        String name = method.getName();
        if (mayMove && !name.equals("cancel")) { // That must not wait for the branch's lock.
            mayMove = session.beforeBegin(maintenance -> note(method, args, maintenance)) && !name.equals("close");
        }
        return Proxies.call(statement, method, args);
    }

    private void note(Method method, Object[] args, Maintenance maintenance) {
        Invocation invocation = new Invocation(method, args);
        if (method.getReturnType() != void.class) {
            if (!method.getReturnType().isPrimitive()) {
                maintenance.keepConnection();
            }
        } else if (invocation.args.stream().allMatch(CombinedStatement::isImmutable)) {
            configuration.add(invocation);
        } else { // The driver may have consumed a stream, and the application may change an array.
            maintenance.keepConnection();
        }
    }

    @Override
    public void leave() throws SQLException {
        if (mayMove) {
            statement.close();
        }
    }

    @Override
    public void moveTo(Connection next) throws SQLException {
        if (mayMove) {
            statement = (Statement) creation.repeatOn(next);
            for (Invocation invocation : configuration) {
                invocation.repeatOn(statement);
            }
        }
    }
}
