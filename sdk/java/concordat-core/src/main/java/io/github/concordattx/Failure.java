package io.github.concordattx;

import java.util.function.Supplier;

/** Why a run cannot commit. The participant is empty except for a second call, and the cause may be null. */
record Failure(Kind kind, String participant, String message, Throwable cause) {
    private static final int MAX_REASON = 2000;

    /** Of several failures, a request keeps the one whose kind comes last. */
    enum Kind {
        CONFLICT("conflict"),
        LOCK_TIMEOUT("conflict lock-timeout"),
        SECOND_CALL("second-call"),
        MISSING_RECEIPT("missing-receipt"),
        ROLLBACK_ONLY("rollback-only");

        private final String word;

        Kind(String word) {
            this.word = word;
        }
    }

    static Failure conflict(String message, Throwable cause) {
        return new Failure(Kind.CONFLICT, "", "lost a lock conflict: " + message, cause);
    }

    static Failure lockTimeout(String message, Throwable cause) {
        return new Failure(Kind.LOCK_TIMEOUT, "", "lost a lock conflict by timeout: " + message, cause);
    }

    static Failure rollbackOnly(String message, Throwable cause) {
        return new Failure(Kind.ROLLBACK_ONLY, "", message, cause);
    }

    static Failure secondCall(String participant, Throwable cause) {
        String message = "second call to participant " + participant + ": it could not see the work of the first."
                + " Merge the calls, or let the handler call Concordat.independentCalls()";
        return new Failure(Kind.SECOND_CALL, participant, message, cause);
    }

    /** Parses a receipts header that reports a failure or refusal. The response is described by source. */
    static Failure parse(String header, String source, Supplier<String> body) {
        String[] words = header.split(" ", -1);
        String message = source + " with \"" + header + "\"";
        if (header.equals("failed conflict")) {
            return conflict(message, null);
        }
        if (header.equals("failed conflict lock-timeout")) {
            return lockTimeout(message, null);
        }
        if (words.length == 3 && words[1].equals(Kind.SECOND_CALL.word) && Receipt.isParticipant(words[2])) {
            return secondCall(words[2], null);
        }
        Kind kind = header.equals("failed missing-receipt") ? Kind.MISSING_RECEIPT : Kind.ROLLBACK_ONLY;
        String reason = body.get().strip();
        return new Failure(
                kind,
                "",
                reason.isEmpty()
                        ? message
                        : message + ": " + reason.substring(0, Math.min(reason.length(), MAX_REASON)),
                null);
    }

    String header() {
        return ("failed " + kind.word + " " + participant).strip();
    }

    boolean isConflict() {
        return kind == Kind.CONFLICT || kind == Kind.LOCK_TIMEOUT;
    }

    int status() {
        return isConflict() || kind == Kind.SECOND_CALL ? 409 : 500;
    }

    /** Returns a new exception. Its cause is the application's own, if that is not null. */
    ConcordatException toException(String id, Throwable thrown) {
        Throwable because = thrown != null ? thrown : cause;
        return switch (kind) {
            case CONFLICT, LOCK_TIMEOUT -> new ConcordatException.Conflict(id, message, because);
            case SECOND_CALL -> new ConcordatException.SecondCall(id, message, because);
            case MISSING_RECEIPT -> new ConcordatException.MissingReceipt(id, message, because);
            case ROLLBACK_ONLY -> new ConcordatException.RollbackOnly(id, message, because);
        };
    }
}
