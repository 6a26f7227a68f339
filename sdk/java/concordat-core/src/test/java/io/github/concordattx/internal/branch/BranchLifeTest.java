package io.github.concordattx.internal.branch;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import io.github.concordattx.FakePostgres;
import io.github.concordattx.Isolation;
import io.github.concordattx.internal.wire.Holding;
import io.github.concordattx.internal.wire.RunState;
import io.github.concordattx.internal.wire.Terms;
import io.github.concordattx.internal.wire.Waits;
import java.sql.Connection;
import java.sql.SQLException;
import org.junit.jupiter.api.Test;

/** Tests a branch in isolation, without local transactions or a request. */
class BranchLifeTest {
    private final FakePostgres database = new FakePostgres();

    private static final class NoUsers implements Branch.Users {
        @Override
        public boolean leaveIntendedSettings(boolean finished) {
            return true;
        }

        @Override
        public boolean take(Connection connection, boolean finished) {
            return false;
        }
    }

    private Branch newBranch(String participant) {
        Terms terms =
                new Terms("id", "Run45678", 60_000, 60_000, System.currentTimeMillis() + 60_000, Waits.LONG, 0, false);
        return new Branch(
                new RunState(RunState.Role.SERVICE, terms, Holding.ON),
                new Scope(Isolation.DEFAULT),
                new Pool(database.pool, participant, true),
                new NoUsers());
    }

    /** Midway through a handover, a timeout would see a branch that has not begun, and skip its rollback. */
    @Test
    void theTimeoutOfTheNextCallCannotSeeHalfAHandOver() throws Exception {
        Branch earlier = newBranch("shop");
        Branch next = newBranch("shop");
        earlier.connect(60_000, null);
        Thread handOver = new Thread(() -> earlier.handOver(next));

        next.lockedRun(() -> {
            handOver.start();
            while (handOver.isAlive() && handOver.getState() != Thread.State.WAITING) {
                Thread.onSpinWait();
            }
            assertThat(next.dialect()).isNull();
        });

        handOver.join();
        assertThat(next.dialect()).isNotNull();
    }

    /** After a failed begin, any session lock belongs to the pool, and the routines may not even be installed. */
    @Test
    void aFailedBeginIsFollowedOnlyByARollback() throws SQLException {
        Branch branch = newBranch("missing");
        branch.connect(60_000, null);
        branch.begin(Isolation.DEFAULT, true);
        branch.start(true, SqlText.of(), null);
        assertThatThrownBy(() -> branch.dialect().beforeStatement(SqlText.of(), () -> null))
                .hasMessage("no such table");

        branch.rollback();
        assertThat(database.trips).contains("ROLLBACK");
        assertThat(database.texts).noneMatch(text -> text.contains("pg_advisory_unlock_all"));
    }
}
