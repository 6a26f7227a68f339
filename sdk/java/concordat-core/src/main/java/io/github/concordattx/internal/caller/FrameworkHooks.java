package io.github.concordattx.internal.caller;

import io.github.concordattx.FrameworkHook;
import io.github.concordattx.Outcome;
import io.github.concordattx.Work;
import io.github.concordattx.internal.request.Context;
import io.github.concordattx.internal.request.Request;
import io.github.concordattx.internal.wire.RunState;
import java.util.List;
import java.util.Optional;
import java.util.ServiceLoader;
import java.util.function.Consumer;

/** Calls every {@link FrameworkHook} on the class path. */
public final class FrameworkHooks {
    private static final List<FrameworkHook> ALL =
            ServiceLoader.load(FrameworkHook.class, FrameworkHook.class.getClassLoader()).stream()
                    .map(ServiceLoader.Provider::get)
                    .toList();

    private FrameworkHooks() {}

    /** Returns why a framework cannot safely retry a transaction that starts on this thread, if there is a reason. */
    static Optional<String> obstacleToRetry() {
        return ALL.stream().flatMap(hook -> hook.obstacleToRetry().stream()).findFirst();
    }

    /**
     * Defers a callback until a framework's own transaction ends. Returns false if this thread has no such transaction.
     */
    public static boolean followLocalTransaction(Consumer<Outcome> callback) {
        return ALL.stream().anyMatch(hook -> hook.followLocalTransaction(callback));
    }

    public static void beforeSurveyedRequest() {
        ALL.forEach(FrameworkHook::beforeSurveyedRequest);
    }

    /** Calls a transaction function in the request's context, wrapped in all hooks. */
    static <T, E extends Throwable> T call(Request request, Work<T, E> function) throws E {
        Work<T, E> outer = function;
        for (FrameworkHook hook : ALL) {
            Work<T, E> inner = outer;
            outer = () -> hook.aroundRun(inner, request.run.role == RunState.Role.TEST);
        }
        return Context.call(Context.of(request), outer);
    }
}
