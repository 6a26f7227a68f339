package io.github.concordattx.internal.request;

import io.github.concordattx.Action;
import io.github.concordattx.internal.localtx.OrdinaryWaits;
import java.util.Map;

/**
 * An HTTP request without a transaction, whose reads may wait for undecided branches (L20). Only its handler's own
 * statements do so, and not its outside work, its callbacks or its tasks on other threads.
 */
public final class OrdinaryRequest {
    private static final ThreadLocal<OrdinaryRequest> CURRENT = new ThreadLocal<>();

    /** Equal to the context of outside work, but an instance that only this handler has. */
    private final Context context =
            new Context(null, Map.of(), Context.forOutsideWork().enclosed());

    private final OrdinaryWaits waits = new OrdinaryWaits();

    private OrdinaryRequest() {}

    public static boolean isGetOrHead(String method) {
        return method.equals("GET") || method.equals("HEAD");
    }

    public static <E extends Throwable> void run(Action<E> handler) throws E {
        OrdinaryRequest outer = CURRENT.get();
        OrdinaryRequest request = new OrdinaryRequest();
        CURRENT.set(request);
        try {
            Context.run(request.context, handler);
        } finally {
            CURRENT.set(outer);
        }
    }

    /** Returns the waits of the handler that this thread is executing, or null. */
    @SuppressWarnings("ReferenceEquality")
    public static OrdinaryWaits currentWaits() {
        OrdinaryRequest request = CURRENT.get();
        return request != null && request.context == Context.current() ? request.waits : null;
    }
}
