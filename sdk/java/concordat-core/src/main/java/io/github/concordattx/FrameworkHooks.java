package io.github.concordattx;

import java.util.List;
import java.util.Optional;
import java.util.ServiceLoader;

/** Calls every {@link FrameworkHook} on the class path. */
final class FrameworkHooks {
    private static final List<FrameworkHook> ALL =
            ServiceLoader.load(FrameworkHook.class, FrameworkHook.class.getClassLoader()).stream()
                    .map(ServiceLoader.Provider::get)
                    .toList();

    private FrameworkHooks() {}

    static Optional<String> obstacleToRun() {
        return ALL.stream().flatMap(hook -> hook.obstacleToRun().stream()).findFirst();
    }

    static Optional<String> obstacleToRetry() {
        return ALL.stream().flatMap(hook -> hook.obstacleToRetry().stream()).findFirst();
    }

    /** Calls a transaction function in its request, with the hooks around it. */
    static <T, E extends Throwable> T call(Request request, Work<T, E> function) throws E {
        Optional<String> obstacle = obstacleToRun();
        if (obstacle.isPresent()) {
            throw request.refuse(obstacle.get());
        }

        Work<T, E> outer = function;
        for (FrameworkHook hook : ALL) {
            Work<T, E> inner = outer;
            outer = () -> hook.aroundRun(inner, request.role == Request.Role.TEST);
        }
        return Context.call(Context.of(request), outer);
    }
}
