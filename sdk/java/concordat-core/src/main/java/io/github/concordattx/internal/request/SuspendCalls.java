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

    static boolean isRunBlocking(StackTraceElement frame) {
        return frame.getClassName().startsWith("kotlinx.coroutines.BuildersKt")
                && frame.getMethodName().startsWith("runBlocking");
    }

    /** Returns whether a coroutine that the frame's method starts can call the method of this site. */
    static boolean mayCall(StackTraceElement frame, CreationSite site) {
        String name = withoutSuffix(site.place().getMethodName());
        return function(frame.getClassName(), frame.getMethodName(), site.host())
                .flatMap(
                        start -> KNOWN.get(start.owner()).computeIfAbsent(start.name(), _ -> reachable(start)).stream())
                .anyMatch(called -> called.name().equals(name) && called.owner().isAssignableFrom(site.host()));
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
