package io.github.concordattx.internal.request;

import java.lang.classfile.CodeModel;
import java.lang.classfile.instruction.InvokeInstruction;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.stream.Stream;

/**
 * Finds the suspend functions of Kotlin that a thread may be waiting for in {@code runBlocking}. A suspended function
 * is on no stack, so they are found by following the calls in the class files.
 */
final class SuspendCalls {
    private static final String CONTINUATION = "Lkotlin/coroutines/Continuation;";

    private record Function(Class<?> owner, String name) {}

    private static final ClassValue<Map<String, Set<Function>>> KNOWN = new ClassValue<>() {
        @Override
        protected Map<String, Set<Function>> computeValue(Class<?> owner) {
            return new ConcurrentHashMap<>();
        }
    };

    private SuspendCalls() {}

    /** Returns whether the frames, innermost first, wait for a coroutine that can call the method of this site. */
    static boolean mayAwait(List<StackTraceElement> frames, CreationSite site) {
        for (int i = 1; i < frames.size(); i++) {
            StackTraceElement caller = frames.get(i);
            boolean blocks = frames.get(i - 1).getClassName().startsWith("kotlinx.coroutines.BuildersKt")
                    && frames.get(i - 1).getMethodName().startsWith("runBlocking");
            if (blocks
                    && function(caller.getClassName(), caller.getMethodName(), site.host())
                            .flatMap(start ->
                                    KNOWN
                                            .get(start.owner())
                                            .computeIfAbsent(start.name(), _ -> reachable(start))
                                            .stream())
                            .anyMatch(called -> called.owner().isAssignableFrom(site.host())
                                    && called.name()
                                            .equals(withoutSuffix(site.place().getMethodName())))) {
                return true;
            }
        }
        return false;
    }

    private static Set<Function> reachable(Function start) {
        Set<Function> reached = new HashSet<>();
        Deque<Function> pending = new ArrayDeque<>(List.of(start));
        while (!pending.isEmpty()) {
            calledBy(pending.pop()).filter(reached::add).forEach(pending::push);
        }
        return reached;
    }

    /** A suspend function takes a continuation, and so does the constructor of a suspend lambda. */
    private static Stream<Function> calledBy(Function caller) {
        return CreationSite.methodsOf(caller.owner()).stream()
                .filter(method ->
                        withoutSuffix(method.methodName().stringValue()).equals(caller.name()))
                .flatMap(method -> method.code().stream().flatMap(CodeModel::elementStream))
                .flatMap(element -> element instanceof InvokeInstruction call
                                && call.type().stringValue().contains(CONTINUATION)
                        ? function(
                                CreationSite.ownerOf(call),
                                call.name().equalsString("<init>")
                                        ? "invokeSuspend"
                                        : call.name().stringValue(),
                                caller.owner())
                        : Stream.empty());
    }

    /** Kotlin moves the body of an open function, and the handling of default arguments, into further methods. */
    private static String withoutSuffix(String method) {
        return method.replaceFirst("^access\\$|\\$(suspendImpl|default)$", "");
    }

    private static Stream<Function> function(String className, String method, Class<?> neighbor) {
        try {
            return className.startsWith("kotlin")
                    ? Stream.empty()
                    : Stream.of(new Function(
                            Class.forName(className, false, neighbor.getClassLoader()), withoutSuffix(method)));
        } catch (ClassNotFoundException | LinkageError _) {
            return Stream.empty();
        }
    }
}
