package io.github.concordattx.internal.localtx;

import io.github.concordattx.Isolation;
import io.github.concordattx.internal.branch.Branch;
import io.github.concordattx.internal.branch.SqlText;
import io.github.concordattx.internal.branch.SqlText.Access;
import java.util.Collections;
import java.util.Set;

/**
 * Decides when a branch in MariaDB or MySQL <em>starts again</em>, by rolling its transaction back and beginning another.
 *
 * <p>That is the only way to get a new snapshot or another level, and to test whether a read must wait. Nothing is lost
 * as long as the branch has sent only plain reads. A handler that loads a row in one local transaction and saves it in
 * the next therefore runs as it would without Concordat. All methods require the branch's lock.
 */
final class Restart {
    enum Reason {
        NONE,
        /** The statement needs a snapshot of its own or another level, so the level is chosen afresh. */
        SNAPSHOT,
        /** The read must wait. The level stays, so that the request's fate does not depend on what the pool knows. */
        WAIT
    }

    /** The words for which MySQL may fill an internal temporary table. */
    private static final Set<String> TEMPORARY = Set.of("group", "group_concat", "distinct", "join", "over");

    private final Branch branch;

    private boolean hasAccess;
    /** Whether a statement may have done something that a rollback would undo, such as taking a lock. */
    private boolean hasWork;

    Restart(Branch branch) {
        this.branch = branch;
    }

    /**
     * Returns why the branch should start again before a statement, given that no other transaction is in progress.
     *
     * @param transaction the statement's local transaction, or null in auto-commit mode
     * @param level what the application set on its connection
     */
    Reason before(SavepointTransaction transaction, Isolation level, SqlText text, boolean waits) {
        if (hasWork || text.accesses().isEmpty() || !branch.mayEverStartAgain()) {
            return Reason.NONE;
        }
        if (hasAccess && branch.declaredIsolation() == Isolation.REPEATABLE_READ) {
            return Reason.NONE;
        }

        boolean isFirstAccess = transaction == null || !transaction.hasAccess;
        Reason reason;
        if (hasAccess && isFirstAccess && needsOwnSnapshot(transaction == null, level, text)) {
            reason = Reason.SNAPSHOT;
        } else if (waits && (isFirstAccess || branch.renewsSnapshots(level))) {
            reason = Reason.WAIT;
        } else {
            return Reason.NONE;
        }
        return branch.hasNothingToLose() ? reason : Reason.NONE;
    }

    private boolean needsOwnSnapshot(boolean isSingle, Isolation level, SqlText text) {
        if (!branch.runsReadCommitted()) {
            return (!isSingle || text.accesses().contains(Access.READ)) && branch.keepsFirstSnapshot();
        }
        return branch.declaredIsolation() == Isolation.DEFAULT
                && !branch.renewsSnapshots(level)
                && (!isSingle || text.accesses().contains(Access.JOIN));
    }

    /** Records a statement that is about to be sent. */
    void record(SavepointTransaction transaction, SqlText text) {
        if (!branch.dialect().takesSnapshotLate()) {
            return;
        }

        boolean accesses = !text.accesses().isEmpty();
        hasAccess |= accesses;
        transaction.hasAccess |= accesses;
        // A new transaction would adopt a changed default for its access mode.
        hasWork |= text.has(SqlText.Trait.WRITE) || text.has(SqlText.Form.NAMES_READ_ONLY);
        if (hasWork || !accesses) {
            return;
        }

        Outline outline = SqlTextScanner.outline(text.sql(), branch.dialect().syntax());
        hasWork = outline.read() == null || branch.dialect().storedCode().locks(text.sql());
        if (!hasWork && mayFollow() && (outline.hasSubquery() || !Collections.disjoint(outline.names(), TEMPORARY))) {
            branch.ownRun(branch.dialect()::beforeTemporaryTable);
        }
    }

    /** Returns whether a later statement is likely enough to start the branch again for a round trip to be worth it. */
    private boolean mayFollow() {
        Isolation declared = branch.declaredIsolation();
        return branch.mayEverStartAgain()
                && declared != Isolation.REPEATABLE_READ
                && (declared == Isolation.DEFAULT || (branch.hasReadWaits() && !branch.servesGet()));
    }
}
