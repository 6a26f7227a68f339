package io.github.concordattx.internal.branch;

import static io.github.concordattx.internal.wire.Failure.Kind.DATABASE_INTERRUPTED;
import static io.github.concordattx.internal.wire.Failure.Kind.DEADLOCK;
import static io.github.concordattx.internal.wire.Failure.Kind.LOCK_TIMEOUT;
import static io.github.concordattx.internal.wire.Failure.Kind.OTHER_CONFLICT;
import static io.github.concordattx.internal.wire.Failure.Kind.SERIALIZATION_FAILURE;

import io.github.concordattx.internal.wire.Failure;
import java.sql.SQLException;
import java.util.List;

/**
 * Classifies the errors of the databases and of Concordat's routines. All libraries have the same table, which their
 * tests compare with sdk/testdata/database-errors.json.
 */
final class ErrorTable {
    /** What the library was doing when an error arose. */
    enum Step {
        BEGIN,
        STATEMENT,
        PREPARE,
        COMMIT
    }

    /** How the library reacts to an error. */
    enum Kind {
        /** The application may handle it. */
        ORDINARY,
        /** The run fails, and may be retried. */
        CONFLICT,
        /** The same, for lack of a resource. */
        EXHAUSTED,
        /** The run fails. */
        ROLLBACK_ONLY,
        /** The run already has a branch in this database. */
        SECOND_CALL,
        /** The database takes no branches at the moment. */
        NOT_READY,
        /** It will take them again soon, so the branch waits and begins again. In the end, this is a conflict. */
        MAINTENANCE,
        /** A routine is missing or forbidden. */
        NOT_SET_UP,
        /** The branch begins again, and tracks settings. */
        LISTED_SETTINGS,
        /** The same, and its reads share no savepoint. */
        SCOPED_SETTINGS,
        /** The branch asks for a current receipt, and prepares again. Otherwise, this is a conflict. */
        OUTDATED_RECEIPT
    }

    /**
     * The conditions of a row.
     *
     * @param code a SQLSTATE of PostgreSQL or of the routines, or an error number of MariaDB and MySQL
     * @param step null for every step
     * @param words a part of the message
     */
    record Match(String code, Step step, String words) {
        private Match in(Step only) {
            return new Match(code, only, words);
        }

        private Match saying(String part) {
            return new Match(code, step, part);
        }

        private Row is(Kind kind) {
            return new Row(this, kind, null, "", "", "");
        }

        private Row isConflict(Failure.Kind conflict) {
            return new Row(this, Kind.CONFLICT, conflict, "", "", "");
        }
    }

    /**
     * A class of errors.
     *
     * @param conflict the kind of conflict, or null
     * @param name the error's name, or "". A routine's message may give a more exact one
     * @param preface the text that precedes the database's message, or ""
     * @param advice the text that follows it, or ""
     */
    record Row(Match match, Kind kind, Failure.Kind conflict, String name, String preface, String advice) {
        private Row named(String errorName) {
            return new Row(match, kind, conflict, errorName, preface, advice);
        }

        private Row prefaced(String text) {
            return new Row(match, kind, conflict, name, text, advice);
        }

        private Row advising(String text) {
            return new Row(match, kind, conflict, name, preface, text);
        }

        private Row orConflict(Failure.Kind otherwise) {
            return new Row(match, kind, otherwise, name, preface, advice);
        }

        String describe(SQLException error) {
            return (preface.isEmpty() ? "" : preface + ": ")
                    + error.getMessage()
                    + (advice.isEmpty() ? "" : ". " + advice);
        }
    }

    private static final String TRIED_TO_COMMIT =
            "a statement tried to commit, as DDL does implicitly; run it before or after the transaction";

    /** An error belongs to the first row whose conditions it meets. */
    static final List<Row> ROWS = List.of(
            code("YC001").is(Kind.SECOND_CALL).named("second-call"),
            code("YC002").is(Kind.NOT_READY),
            code("YC003").is(Kind.ROLLBACK_ONLY).named("transaction-control").prefaced(TRIED_TO_COMMIT),
            code("YC004").is(Kind.ROLLBACK_ONLY).named("session-lock"),
            code("YC005").is(Kind.ROLLBACK_ONLY).named("setting-changed"),
            code("YC009").in(Step.BEGIN).is(Kind.MAINTENANCE).orConflict(DATABASE_INTERRUPTED),
            code("YC007").is(Kind.ROLLBACK_ONLY).named("transactions-overlap"),

            // An application's function could raise these SQLSTATEs too, and would then run twice.
            code("YC006").in(Step.BEGIN).saying("settings to compare").is(Kind.LISTED_SETTINGS),
            code("YC008").in(Step.BEGIN).saying("settings to compare").is(Kind.SCOPED_SETTINGS),

            // PostgreSQL
            code("40001")
                    .in(Step.PREPARE)
                    .saying("outdated information")
                    .is(Kind.OUTDATED_RECEIPT)
                    .orConflict(DATABASE_INTERRUPTED),
            code("40001").saying("[database-interrupted]").isConflict(DATABASE_INTERRUPTED),
            code("40001").saying("[server-not-admitted]").isConflict(DATABASE_INTERRUPTED),
            code("40001").isConflict(SERIALIZATION_FAILURE),
            code("40P01").isConflict(DEADLOCK),
            code("55P03").isConflict(LOCK_TIMEOUT),
            notSetUp("3F000"),
            notSetUp("42883"),
            code("53200").in(Step.PREPARE).is(Kind.EXHAUSTED).named("too-many-prepared"),
            code("0A000")
                    .in(Step.PREPARE)
                    .saying("NOTIFY")
                    .is(Kind.ROLLBACK_ONLY)
                    .named("cannot-prepare")
                    .advising("A trigger or function sent it; " + SqlError.ADVICE_FOR_NOTIFY),
            code("0A000")
                    .in(Step.PREPARE)
                    .is(Kind.ROLLBACK_ONLY)
                    .named("cannot-prepare")
                    .advising("Use ordinary tables and cursors instead of temporary tables, foreign tables and cursors"
                            + " WITH HOLD. REFRESH MATERIALIZED VIEW CONCURRENTLY uses a temporary table too."
                            + " Release session locks before the request ends"),

            // MariaDB and MySQL
            code("1020").saying("[database-interrupted]").isConflict(DATABASE_INTERRUPTED),
            code("1020").saying("[server-not-admitted]").isConflict(DATABASE_INTERRUPTED),
            code("1020").isConflict(SERIALIZATION_FAILURE),
            code("1205").isConflict(LOCK_TIMEOUT),
            code("3572").isConflict(LOCK_TIMEOUT),
            code("1213").isConflict(DEADLOCK),
            code("1614").isConflict(DEADLOCK),
            code("1613").isConflict(OTHER_CONFLICT),
            notSetUp("1305"),
            notSetUp("1370"),
            code("1399").is(Kind.ROLLBACK_ONLY).named("transaction-control").prefaced(TRIED_TO_COMMIT));

    private static final Row ORDINARY = code("").is(Kind.ORDINARY);

    private ErrorTable() {}

    private static Match code(String code) {
        return new Match(code, null, "");
    }

    private static Row notSetUp(String code) {
        return code(code)
                .in(Step.BEGIN)
                .is(Kind.NOT_SET_UP)
                .named("not-set-up")
                .prefaced("the database is not set up for this user, or not for this release of the library;"
                        + " run 'concordat database setup' with --app-user (for rotating users, see"
                        + " docs/operate/databases.md), or restart 'concordat dev' if you use that. If it is set"
                        + " up, the JDBC driver may route statements to other databases, as ShardingSphere's does."
                        + " Such a driver cannot take part: connect with the database's own driver");
    }

    /** Returns the row of an error. An error that the table does not list is {@link Kind#ORDINARY}. */
    static Row classify(SQLException error, Step step, Dialect dialect) {
        boolean goesByNumber = dialect.numbersErrors() && !SqlError.isOfRoutine(error);
        String code = goesByNumber ? Integer.toString(error.getErrorCode()) : error.getSQLState();
        for (Row row : ROWS) {
            Match match = row.match;
            if (match.code.equals(code)
                    && (match.step == null || match.step == step)
                    && String.valueOf(error.getMessage()).contains(match.words)) {
                return row;
            }
        }
        return ORDINARY;
    }
}
