package io.github.concordattx.internal.localtx;

import io.github.concordattx.Isolation;
import io.github.concordattx.internal.branch.Branch;
import io.github.concordattx.internal.branch.SqlText;
import io.github.concordattx.internal.branch.SqlText.Access;
import io.github.concordattx.internal.localtx.SavepointTransaction.Kind;

/**
 * Ensures that a statement in MariaDB or MySQL sees the rows that it would see outside a distributed transaction.
 *
 * <p>At REPEATABLE READ, the default, the application expects a fresh snapshot for each local transaction and each
 * auto-commit statement. A branch has only one, and its level cannot change. Unless the application has declared a
 * level, the first statement therefore decides:
 *
 * <ul>
 *   <li>In auto-commit mode, it begins the branch at READ COMMITTED, where every statement gets a fresh snapshot. Work
 *       that needs the snapshot or the gap locks of REPEATABLE READ is then refused.
 *   <li>In a local transaction, it leaves the level as it is. Only that transaction may then read from the snapshot.
 * </ul>
 *
 * <p>A branch that has only read avoids both refusals with a {@link Restart}. All calls in a hold share one
 * instance. It requires the branch's lock.
 */
final class Snapshot {
    /** The first transaction that accessed rows, or null. */
    private SavepointTransaction first;
    /** Whether another one has done so too. */
    private boolean isShared;
    /** The first transaction that read from the snapshot, or null. */
    private SavepointTransaction reader;

    /** Fails the run if the SQL could see other rows. {@code level} is what the application set on its connection. */
    void check(Branch branch, SavepointTransaction transaction, Isolation level, SqlText text) {
        Isolation declared = branch.declaredIsolation();
        for (Access access : text.accesses()) {
            if (branch.runsReadCommitted()) {
                if (declared == Isolation.REPEATABLE_READ
                        || (declared == Isolation.DEFAULT && needsRepeatableRead(transaction, level, access))) {
                    throw branch.requireDeclaredLevel(
                            "this statement needs the locks or the snapshot of REPEATABLE READ,"
                                    + " but an earlier autocommit statement began the branch at READ COMMITTED");
                }
            } else if (isInherited(transaction, access)
                    && declared != Isolation.REPEATABLE_READ
                    && branch.keepsFirstSnapshot()) {
                throw branch.requireDeclaredLevel("at REPEATABLE READ, this statement could use the snapshot of an"
                        + " earlier one, and miss what was committed since");
            }
        }
    }

    /** Records an access, and returns whether it could use a snapshot that another transaction took. */
    private boolean isInherited(SavepointTransaction transaction, Access access) {
        if (first == null) {
            first = transaction;
        }
        isShared |= !transaction.equals(first);

        if (access == Access.READ && reader == null) {
            reader = transaction;
            return isShared; // Even a write can take the snapshot, through a trigger.
        }
        boolean hasOtherReader = reader != null && !reader.equals(transaction);
        return hasOtherReader && (access == Access.READ || transaction.kind != Kind.STATEMENT);
    }

    /** Records an access, and returns whether it could behave differently at READ COMMITTED. */
    private static boolean needsRepeatableRead(SavepointTransaction transaction, Isolation level, Access access) {
        if (level == Isolation.READ_COMMITTED || level == Isolation.READ_UNCOMMITTED) {
            return false;
        }
        if (transaction.kind == Kind.STATEMENT) {
            return access == Access.JOIN;
        }

        boolean reliesOnGaps =
                access == Access.JOIN || access == Access.LOCK || transaction.accesses.contains(Access.SEARCH);
        boolean isRepeated = !transaction.accesses.add(access);
        return reliesOnGaps || (access == Access.READ && isRepeated);
    }
}
