package io.github.concordattx.internal.branch;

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
