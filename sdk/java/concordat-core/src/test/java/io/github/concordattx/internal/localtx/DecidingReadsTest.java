package io.github.concordattx.internal.localtx;

import static org.assertj.core.api.Assertions.assertThat;

import io.github.concordattx.internal.localtx.DecidingReads.ReadKey;
import io.github.concordattx.internal.localtx.Outline.Target;
import java.util.Set;
import org.junit.jupiter.api.Test;

class DecidingReadsTest {
    private static final ReadKey READ = new ReadKey("read", false);
    private static final Target ORDERS = new Target("orders", "orders");

    private final DecidingReads memory = new DecidingReads();

    @Test
    void aReadWaitsOnTrialAndOnceAWriteHasFollowedIt() {
        for (int n = 0; n < DecidingReads.TRIAL_RUNS; n++) {
            assertThat(memory.run(READ)).isEmpty();
        }
        assertThat(memory.run(READ)).isNull();

        memory.learn(READ, ORDERS);
        assertThat(memory.run(READ)).containsExactly(ORDERS);
    }

    @Test
    void aGetTeachesNothingAboutOtherRequests() {
        memory.learn(new ReadKey("read", true), ORDERS);
        assertThat(memory.hasAny()).isFalse();
        assertThat(memory.targets(READ)).isEmpty();
    }

    @Test
    void theLeastRecentlyUsedShapeIsForgotten() {
        ReadKey unused = new ReadKey("unused", false);
        memory.learn(READ, ORDERS);
        memory.learn(unused, ORDERS);
        for (int n = 1; n < DecidingReads.MAX_SHAPES; n++) {
            memory.run(READ);
            memory.run(new ReadKey("other " + n, false));
        }

        assertThat(memory.targets(READ)).containsExactly(ORDERS);
        assertThat(memory.targets(unused)).isEmpty();
    }

    @Test
    void targetsAndStuckBranchesAreBounded() {
        for (int n = 0; n <= DecidingReads.MAX_STUCK; n++) {
            memory.learn(READ, new Target("t" + n, "t" + n));
            memory.updateStuck(Set.of(), Set.of("b" + n));
        }

        assertThat(memory.targets(READ)).hasSize(DecidingReads.MAX_TARGETS);
        assertThat(memory.stuckBranches()).hasSize(DecidingReads.MAX_STUCK).doesNotContain("b0");
    }
}
