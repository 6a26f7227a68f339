package io.github.concordattx.internal.wire;

import java.util.HexFormat;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/**
 * Identifies a prepared branch, as PARTICIPANT=ID:RUN:QUALIFIER. The parts are validated, and safe in SQL literals.
 *
 * @param participant the name of the database
 * @param id the transaction id
 * @param run the random name of the run, which differs for each retry
 * @param qualifier distinguishes the branch from the run's other branches
 */
public record Receipt(String participant, String id, String run, String qualifier) {
    static final String ID = "(?!\\.+(?::|$))[A-Za-z0-9._-]{1,48}";
    static final String RUN = "[A-Za-z0-9]{8,15}";
    static final String PARTICIPANT = "[a-z0-9-]{1,64}";
    private static final Pattern FORM =
            Pattern.compile("(" + PARTICIPANT + ")=(" + ID + "):(" + RUN + "):([A-Za-z0-9._:-]{1,64})");

    /** Parses a receipt, or returns null if the text is malformed. */
    public static Receipt parse(String text) {
        Matcher m = FORM.matcher(text);
        return m.matches() ? new Receipt(m.group(1), m.group(2), m.group(3), m.group(4)) : null;
    }

    public static boolean isParticipant(String name) {
        return name.matches(PARTICIPANT);
    }

    /**
     * Builds a receipt for a new branch on the same PostgreSQL connection, which saves asking the database for one. The
     * qualifier is OWNER:TIMEOUT:NONCE. OWNER comes from the database and does not change between branches, so it is
     * copied from this receipt.
     */
    public Receipt derive(RunState state) {
        String owner = qualifier.split(":", -1)[0];
        String nonce = HexFormat.of().toHexDigits(Names.RANDOM.nextLong(), 12);
        return new Receipt(participant, state.id, state.terms.run(), owner + ":" + state.timeLeft() + ":" + nonce);
    }

    /** Returns the branch's name in its database, as used in PREPARE TRANSACTION. */
    public String branch() {
        return id + ":" + run + ":" + qualifier;
    }

    @Override
    public String toString() {
        return participant + "=" + branch();
    }
}
