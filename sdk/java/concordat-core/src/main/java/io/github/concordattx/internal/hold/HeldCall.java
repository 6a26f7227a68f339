package io.github.concordattx.internal.hold;

import io.github.concordattx.Outcome;
import io.github.concordattx.internal.branch.Pool;
import io.github.concordattx.internal.wire.RunState;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.function.Consumer;
import java.util.function.Supplier;

/**
 * One call to a service that keeps its branches open between calls; see {@link Hold}. The request ends when the service
 * responds, but its work must survive until the run commits. This object collects that work for the hold: the request's
 * branches, its callbacks, and the holds that it began in other services.
 */
public final class HeldCall {
    /**
     * Operations on the callbacks that are waiting for the outcome of the call's work.
     *
     * @param take removes and returns the callbacks, so that each runs at most once
     * @param inherit adds the callbacks of an earlier call
     * @param reportRollback notifies callbacks, on another thread, that their work was rolled back
     */
    public record Callbacks(
            Supplier<List<Consumer<Outcome>>> take,
            Consumer<List<Consumer<Outcome>>> inherit,
            Consumer<List<Consumer<Outcome>>> reportRollback) {}

    final RunState run;
    /** Tracks the handler's own calls to other services, and the holds that those calls began. */
    final Sender sender;

    final Callbacks callbacks;

    /** Registers each branch with the request, so that the handler's connections use it. */
    private final HeldBranch.Opener opener;

    private final List<HeldBranch> branches = new CopyOnWriteArrayList<>();
    private volatile Hold hold;

    public HeldCall(Sender sender, HeldBranch.Opener opener, Callbacks callbacks) {
        run = sender.run;
        this.sender = sender;
        this.opener = opener;
        this.callbacks = callbacks;
    }

    /** Returns the call's hold, or null until the call has been admitted to one. */
    public Hold hold() {
        return hold;
    }

    void enter(Hold itsHold) {
        hold = itsHold;
    }

    /** Begins a branch in a pool that the hold has not used yet. */
    public HeldBranch begin(Pool pool) {
        return add(new HeldBranch(hold, pool, opener));
    }

    /** Takes over a branch from the previous call, and returns this call's view of it. */
    HeldBranch adopt(HeldBranch earlier) {
        return add(earlier.handOver(run, opener));
    }

    private HeldBranch add(HeldBranch branch) {
        branches.add(branch);
        return branch;
    }

    public List<HeldBranch> branches() {
        return List.copyOf(branches);
    }
}
