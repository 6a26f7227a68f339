package io.github.concordattx.internal.branch;

/**
 * Says whether a branch saves and restores settings around local transactions, and what it must catch up on when it
 * starts to. Nothing here is ever cleared, because rolling back a call can make deferred triggers pending again.
 */
final class TrackedSettings {
    /**
     * What a pool has learned about the table concordat.setting, which lists the settings that stored code uses. A pool
     * assumes the cheapest case. If that is wrong, the routines refuse the branch, and it begins again.
     */
    enum SettingsList {
        /** The table is empty. */
        NONE,
        /** Every branch must save and restore the listed settings. */
        LISTED,
        /** Stored code changes one of them, so reads must not share a savepoint either. */
        SCOPED;

        /** Returns the case that an error from the beginning of a branch reports, or {@link #NONE}. */
        static SettingsList of(ErrorTable.Kind error) {
            return switch (error) {
                case LISTED_SETTINGS -> LISTED;
                case SCOPED_SETTINGS -> SCOPED;
                default -> NONE;
            };
        }
    }

    /**
     * Most branches change no settings and avoid the cost of tracking. It starts at the begin if the database lists
     * settings, and otherwise with the first statement that changes one.
     */
    boolean isTracking;
    /** Whether a local transaction has committed, and so may have left deferred triggers. */
    boolean hasCommit;
    /** Whether one did so before the branch tracked settings. */
    boolean hasUntrackedCommit;
    /** What the pool knew when the branch began. */
    SettingsList list = SettingsList.NONE;
    /**
     * Whether the session's read-only default may have changed. Local transactions are only savepoints, so the database
     * does not apply that default to them. The library must apply it instead.
     */
    boolean readOnlyMayDiffer;

    /** Records that a local transaction has committed. */
    void noteCommit() {
        hasCommit = true;
        hasUntrackedCommit |= !isTracking;
    }

    /** Returns whether consecutive plain reads may use one savepoint. */
    boolean sharesReads() {
        return list != SettingsList.SCOPED;
    }
}
