package io.github.concordattx.internal.request;

import java.lang.StackWalker.Option;
import java.lang.StackWalker.StackFrame;
import java.util.ArrayList;
import java.util.List;
import java.util.Set;
import java.util.concurrent.ForkJoinWorkerThread;
import java.util.stream.Stream;

/**
 * Infers from this thread's stack where the application created the task that the thread is executing. That is possible
 * if the task is a closure; see {@link CreationSite}. A run that has passed that place has probably handed the task
 * over, but so may any other thread that executes the same code.
 */
final class TaskOrigin {
    /** The packages that run the application's tasks. Their own closures tell nothing, because every request has them. */
    private static final List<String> INFRASTRUCTURE = List.of(
            "java.",
            "jdk.",
            "sun.",
            "kotlin.",
            "kotlinx.",
            "reactor.",
            "io.reactivex.",
            "io.netty.",
            "io.micrometer.",
            "io.opentelemetry.",
            "io.github.resilience4j.",
            "io.github.concordattx.",
            "com.google.common.",
            "org.apache.",
            "org.eclipse.jetty.",
            "org.springframework.");

    /** The packages whose methods run a closure as part of the caller's work, unlike those that register a callback. */
    private static final List<String> COMBINATORS = List.of("java.", "kotlinx.", "reactor.", "io.reactivex.");

    private static final String LAMBDA = "$$Lambda";
    private static final String STREAMS = "java.util.stream.";

    private enum Role {
        INFRASTRUCTURE,
        CLOSURE,
        OTHER
    }

    /** A class's role on the stack. {@code host} is the class that creates a closure, and otherwise null. */
    private record Code(Role role, Class<?> host) {}

    private static final ClassValue<Code> CODE = new ClassValue<>() {
        @Override
        protected Code computeValue(Class<?> type) {
            if (INFRASTRUCTURE.stream().anyMatch(type.getName()::startsWith)) {
                return new Code(Role.INFRASTRUCTURE, null);
            }
            Class<?> host = hostOf(type);
            return new Code(host == null ? Role.OTHER : Role.CLOSURE, host);
        }
    };

    private static final StackWalker STACK =
            StackWalker.getInstance(Set.of(Option.RETAIN_CLASS_REFERENCE, Option.SHOW_HIDDEN_FRAMES));

    /** This thread's frames, outermost first. */
    private final List<StackFrame> frames = STACK.walk(Stream::toList).reversed();

    /** Returns whether the library has wrapped the task, and therefore knows whether it belongs to a run. */
    boolean isKnown() {
        return frames.stream().anyMatch(frame -> frame.getDeclaringClass() == Context.class);
    }

    boolean isParallelStream() {
        return Thread.currentThread() instanceof ForkJoinWorkerThread
                && frames.stream()
                        .map(StackFrame::getClassName)
                        .anyMatch(name -> name.startsWith(STREAMS) && name.endsWith("Task"));
    }

    /** Returns whether a frame has started a parallel stream, and waits for it. */
    static boolean evaluatesInParallel(StackTraceElement frame) {
        return frame.getClassName().startsWith(STREAMS) && frame.getMethodName().contains("Parallel");
    }

    /** Identifies the task by the first frames of the application's code, of which the first may be a wrapper. */
    String callSite() {
        return frames.stream()
                .filter(frame -> codeOf(frame).role() != Role.INFRASTRUCTURE)
                .filter(frame -> !frame.getDeclaringClass().isHidden())
                .limit(2)
                .toList()
                .toString();
    }

    /** Returns the sites that create the task, and the closures around it. The list is empty for any other task. */
    List<CreationSite> sites() {
        for (int index : leadingClosures().reversed()) {
            Class<?> type = frames.get(index).getDeclaringClass();
            String name = type.isHidden() ? frames.get(index + 1).getMethodName() : type.getName();
            List<CreationSite> sites =
                    withEnclosingClosures(CreationSite.find(CODE.get(type).host(), name));

            // The task is not a closure that this thread has created, such as a transaction template's callback.
            if (sites.stream().noneMatch(site -> isExecuting(site, index))) {
                return sites;
            }
        }
        return List.of();
    }

    /**
     * Returns the indexes of the closures with which the application's code begins. All but the last usually wrap the
     * task, for example to pass on a tenant. A closure deeper in the stack may have been stored by any code.
     */
    private List<Integer> leadingClosures() {
        List<Integer> closures = new ArrayList<>();
        int methodsInRow = 0;
        for (int i = 0; i < frames.size() && methodsInRow < 2; i++) {
            switch (codeOf(frames.get(i)).role()) {
                case CLOSURE -> {
                    closures.add(i);
                    methodsInRow = 0;
                }
                case OTHER -> methodsInRow++;
                case INFRASTRUCTURE -> {}
            }
        }
        return closures;
    }

    /**
     * Adds the sites of the closures that enclose a site. In {@code items.forEach(i -> tasks.add(runAsync(() -> …)))},
     * the run has left the outer lambda by the time that it waits for the tasks.
     */
    private static List<CreationSite> withEnclosingClosures(List<CreationSite> sites) {
        List<CreationSite> all = new ArrayList<>(sites);
        for (List<CreationSite> inner = sites; !inner.isEmpty(); all.addAll(inner)) {
            inner = enclosing(inner.getFirst()).stream()
                    .filter(site -> COMBINATORS.stream().anyMatch(site.receiver()::startsWith) && !all.contains(site))
                    .toList();
        }
        return all;
    }

    /** Returns the sites of the lambda or anonymous class that contains a site. */
    private static List<CreationSite> enclosing(CreationSite site) {
        List<CreationSite> ofLambda =
                CreationSite.find(site.host(), site.place().getMethodName());
        Code host = CODE.get(site.host());
        return ofLambda.isEmpty() && host.role() == Role.CLOSURE
                ? CreationSite.find(host.host(), site.host().getName())
                : ofLambda;
    }

    private boolean isExecuting(CreationSite site, int end) {
        return frames.subList(0, end).stream()
                .anyMatch(frame -> codeOf(frame).role() != Role.INFRASTRUCTURE
                        && site.isIn(frame.getClassName(), frame.getMethodName()));
    }

    private static Code codeOf(StackFrame frame) {
        return CODE.get(frame.getDeclaringClass());
    }

    private static Class<?> hostOf(Class<?> type) {
        try {
            int end = type.getName().indexOf(LAMBDA);
            if (type.isHidden() && end > 0) {
                return Class.forName(type.getName().substring(0, end), false, type.getClassLoader());
            }
            return type.isAnonymousClass() ? type.getEnclosingClass() : null;
        } catch (ClassNotFoundException | LinkageError _) {
            return null; // Generated code may name a class that does not exist.
        }
    }
}
