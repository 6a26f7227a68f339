package io.github.concordattx.internal.request;

import io.github.concordattx.Action;
import io.github.concordattx.internal.branch.Branch;
import io.github.concordattx.internal.wire.ServiceReply;

/**
 * A request made by a test client inside a test-mode run. Its handler shares that run's connections, so that it can see
 * the test's uncommitted data (L13).
 *
 * <p>In production, a failed request rolls back its own branch, and the caller may continue. Here the request has no
 * branch of its own. If it fails after making changes, the whole run is therefore prevented from committing.
 */
final class RequestFromTest implements Joined {
    private final Request request;
    private final int changesBefore;
    private volatile boolean handlerFailed;

    RequestFromTest(Request request) {
        this.request = request;
        changesBefore = countChanges();
    }

    /** Counts the run's writes and callbacks so far. An increase shows that the handler has changed something. */
    private int countChanges() {
        int writes = request.branches.all().stream()
                .mapToInt(Branch::writeStatements)
                .sum();
        return writes + request.effects.countCallbacks();
    }

    @Override
    public <E extends Throwable> void run(Action<E> handler) throws E {
        try {
            Context.run(Context.of(request), handler);
        } catch (Throwable e) {
            handlerFailed(e);
            throw e;
        }
    }

    @Override
    public void matched(String routePattern) {}

    @Override
    public void handlerFailed(Throwable error) {
        handlerFailed = true;
    }

    @Override
    public ServiceReply finish(int status) {
        boolean succeeded = status > 0 && status < 400 && !handlerFailed;
        if (!succeeded && countChanges() > changesBefore) {
            request.run.forbidSuccess(
                    "test-request-failed",
                    "a request failed after a write or a callback, and test mode cannot roll back a single request; let"
                            + " the transaction function fail too, or run this test against 'concordat dev'");
        }
        return new ServiceReply("none", status, null);
    }
}
