package io.github.concordattx.internal.request;

import java.lang.StackWalker.Option;
import java.lang.StackWalker.StackFrame;
import java.util.ArrayList;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ForkJoinWorkerThread;
import java.util.function.Supplier;
import java.util.regex.Pattern;
import java.util.stream.IntStream;
import java.util.stream.Stream;

/** Finds the task that this thread is executing on its stack, provided that the task is a closure. */
final class TaskStack {
    /** The packages that run the application's tasks. Their own closures tell nothing, as every request has them. */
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

    private static final String STREAMS = "java.util.stream.";

    private static final Pattern SHARED_STREAM =
            Pattern.compile("reactor\\.core\\.publisher\\.(MonoCache|FluxReplay|FluxPublish\\$|NextProcessor|Sink)");

    /** What is known about a class on a stack. */
    private static final class Code {
        final boolean isInfrastructure;
        final boolean mayNotify;
        /** The class that creates this closure, or null if this is not a closure of the application. */
        final Class<?> host;

        volatile TaskOrigin origin;

        Code(Class<?> type) {
            isInfrastructure = isInfrastructure(type.getName());
            mayNotify = notifiesSubscribers(type.getName(), () -> "postComplete");
            host = isInfrastructure ? null : CreationSite.hostOf(type);
        }
    }

    private static final ClassValue<Code> CODE = new ClassValue<>() {
        @Override
        protected Code computeValue(Class<?> type) {
            return new Code(type);
        }
    };

    private static final StackWalker CLASSES = StackWalker.getInstance(
            Set.of(Option.RETAIN_CLASS_REFERENCE, Option.SHOW_HIDDEN_FRAMES, Option.DROP_METHOD_INFO), 128);
    private static final StackWalker METHODS = StackWalker.getInstance(Option.SHOW_HIDDEN_FRAMES);

    /** The classes of this thread's frames, outermost first. */
    private final List<Class<?>> classes = CLASSES.walk(frames ->
                    frames.<Class<?>>map(StackFrame::getDeclaringClass).toList())
            .reversed();

    /** The frames themselves, which take longer to read and are rarely needed. */
    private List<StackFrame> frames;

    /** The index of the frame at which the library's wrapper passed control to the task, or -1. */
    private final int wrapper = classes.lastIndexOf(Context.class);
    /** The index of the frame after which the present work begins. */
    private final int start = findStart();

    static boolean isInfrastructure(String className) {
        return INFRASTRUCTURE.stream().anyMatch(className::startsWith);
    }

    /** Returns whether a frame passes a result on to the stages of a future, or the subscribers of a shared stream. */
    static boolean notifiesSubscribers(String className, Supplier<String> method) {
        return className.equals(CompletableFuture.class.getName())
                ? method.get().equals("postComplete")
                : SHARED_STREAM.matcher(className).lookingAt();
    }

    private int findStart() {
        for (int i = classes.size() - 1; i > wrapper; i--) {
            int index = i;
            Class<?> type = classes.get(i);
            if (CODE.get(type).mayNotify
                    && notifiesSubscribers(type.getName(), () -> frame(index).getMethodName())) {
                return i;
            }
        }
        return wrapper;
    }

    boolean servesSubscriber() {
        return start > wrapper;
    }

    /** Returns whether the library has wrapped this very task, and so knows whether it is a run's. */
    boolean isWrapped() {
        return wrapper >= 0 && !servesSubscriber();
    }

    /** Returns null if the task is not a closure that another thread has created. */
    TaskOrigin origin() {
        for (int index : leadingClosures().reversed()) {
            if (!isOwn(index)) {
                return originOf(index).sites.isEmpty() ? null : originOf(index);
            }
        }
        return null;
    }

    boolean hasCreatedItsClosures() {
        List<Integer> closures = leadingClosures();
        return !closures.isEmpty() && closures.stream().allMatch(this::isOwn);
    }

    /** Returns whether this thread has created a closure itself, as it does a transaction template's callback. */
    private boolean isOwn(int closure) {
        return originOf(closure).sites.stream().anyMatch(site -> isExecuting(site, closure));
    }

    boolean isInParallelStream() {
        return Thread.currentThread() instanceof ForkJoinWorkerThread
                && classes.stream()
                        .map(Class::getName)
                        .anyMatch(name -> name.startsWith(STREAMS) && name.endsWith("Task"));
    }

    /** Returns whether a frame has started a parallel stream, and waits for it. */
    static boolean evaluatesInParallel(StackTraceElement frame) {
        return frame.getClassName().startsWith(STREAMS) && frame.getMethodName().contains("Parallel");
    }

    /** Identifies the task by the first frames of the application's code, of which the first may be a wrapper. */
    String callSite() {
        return IntStream.range(0, classes.size())
                .filter(i -> !CODE.get(classes.get(i)).isInfrastructure
                        && !classes.get(i).isHidden())
                .limit(2)
                .mapToObj(this::frame)
                .toList()
                .toString();
    }

    /**
     * Returns the indexes of the closures with which the application's code begins. All but the last usually wrap the
     * task, for example to pass on a tenant. A closure deeper in the stack may have been stored by any code.
     */
    private List<Integer> leadingClosures() {
        List<Integer> closures = new ArrayList<>();
        int methodsInRow = 0;
        for (int i = start + 1; i < classes.size() && methodsInRow < 2; i++) {
            Code code = CODE.get(classes.get(i));
            if (code.host != null) {
                closures.add(i);
                methodsInRow = 0;
            } else if (!code.isInfrastructure) {
                methodsInRow++;
            }
        }
        return closures;
    }

    private TaskOrigin originOf(int index) {
        Class<?> closure = classes.get(index);
        Code code = CODE.get(closure);
        if (code.origin == null) {
            String name = closure.isHidden() ? frame(index + 1).getMethodName() : closure.getName();
            code.origin = new TaskOrigin(CreationSite.find(code.host, name));
        }
        return code.origin;
    }

    private boolean isExecuting(CreationSite site, int end) {
        return IntStream.range(0, end)
                .anyMatch(i -> classes.get(i).equals(site.host())
                        && frame(i).getMethodName().equals(site.place().getMethodName()));
    }

    /** The second walk has other innermost frames, but the same outer ones. */
    private StackFrame frame(int index) {
        if (frames == null) {
            frames = METHODS.walk(Stream::toList).reversed();
        }
        return frames.get(index);
    }
}
