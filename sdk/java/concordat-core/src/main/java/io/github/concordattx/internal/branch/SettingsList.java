package io.github.concordattx.internal.branch;

import java.sql.SQLException;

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

    /**
     * Returns the case that an error from the beginning of a branch reports, or {@link #NONE}. The message is checked
     * too, because an application's function could raise the same SQLSTATE, and would then run twice.
     */
    static SettingsList of(SQLException error) {
        if (!String.valueOf(error.getMessage()).contains("settings to compare")) {
            return NONE;
        }
        return switch (error.getSQLState()) {
            case "YC006" -> LISTED;
            case "YC008" -> SCOPED;
            case null, default -> NONE;
        };
    }
}
