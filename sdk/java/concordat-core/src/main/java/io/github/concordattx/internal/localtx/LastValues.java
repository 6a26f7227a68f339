package io.github.concordattx.internal.localtx;

import io.github.concordattx.internal.branch.Branch;
import io.github.concordattx.internal.branch.SqlText;
import io.github.concordattx.internal.branch.SqlText.Trait;
import java.util.EnumMap;
import java.util.Map;

/**
 * Keeps one JDBC connection from reading the results of another's statements.
 *
 * <p>A database session remembers the last id that it generated. In MariaDB and MySQL, it also keeps diagnostics of its
 * last statement, such as ROW_COUNT(). The application expects each connection to have its own values, but in a branch
 * they can be overwritten by the request's other connections, and the diagnostics also by the library's own SQL.
 */
final class LastValues {
    /** Something that a database session remembers of earlier statements. */
    enum Value {
        INSERT_ID,
        SEQUENCE,
        DIAGNOSTICS
    }

    private final Branch branch;
    /** The last connection that may have set each value. */
    private final Map<Value, Session> owners = new EnumMap<>(Value.class);

    LastValues(Branch branch) {
        this.branch = branch;
    }

    /**
     * Fails the run if the statement would read a value that may have been overwritten. Otherwise it records which
     * values the statement overwrites. Call this with the branch's lock, directly before the statement is sent.
     */
    void check(Session session, SqlText text) {
        if ((text.has(Trait.READS_ID) && !mayRead(session, Value.INSERT_ID))
                || (text.has(Trait.READS_SEQUENCE) && !mayRead(session, Value.SEQUENCE))) {
            throw branch.run.refuse(
                    "last-value-overwritten",
                    "LAST_INSERT_ID, currval or lastval could return an id that another connection of this"
                            + " request generated, because they share one session; get the id from the INSERT itself, with"
                            + " RETURNING or the driver's generated keys");
        }

        boolean sentOwnSql = branch.dialect().getAndClearSentOwnSql();
        if (text.has(Trait.READS_DIAGNOSTICS) && (sentOwnSql || !mayRead(session, Value.DIAGNOSTICS))) {
            throw branch.run.refuse(
                    "last-value-overwritten",
                    "FOUND_ROWS(), ROW_COUNT() or SHOW WARNINGS would describe the wrong statement, because the"
                            + " library or another connection has used the session in between; send both statements in one"
                            + " local transaction, with no other statement of the request between them");
        }

        session.usedUntil = Handle.CHECKOUTS.get();
        overwrite(session, Value.DIAGNOSTICS);
        session.lost.remove(Value.DIAGNOSTICS);

        // Any write can advance a sequence, through a trigger or a default. LAST_INSERT_ID() changes less often,
        // because the server restores it when a trigger or function ends. A lost id stays lost: the connection's next
        // write may generate no id, or use another sequence.
        if (text.has(Trait.GENERATES_ID) || text.has(Trait.WRITE)) {
            overwrite(session, Value.SEQUENCE);
        }
        if (text.has(Trait.GENERATES_ID) || text.mayInsert()) {
            overwrite(session, Value.INSERT_ID);
        }
    }

    /** Makes a connection the owner of a value, which the previous owner loses. */
    private void overwrite(Session session, Value value) {
        Session owner = owners.put(value, session);
        if (owner != null && !owner.equals(session)) {
            owner.lost.add(value);
        }
    }

    /**
     * Returns whether a connection could see the database session's value even without the library. A pool hands out a
     * closed connection again, so a new connection can ask about the statement before it.
     */
    private boolean mayRead(Session session, Value value) {
        Session owner = owners.getOrDefault(value, session);
        boolean followsOwner = owner.handle.isClosed() && session.handle.checkout > owner.usedUntil;
        return !session.lost.contains(value) && (owner.equals(session) || followsOwner);
    }
}
