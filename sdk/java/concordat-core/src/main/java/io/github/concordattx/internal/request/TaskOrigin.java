package io.github.concordattx.internal.request;

import java.util.ArrayList;
import java.util.List;

/**
 * The places in the application's code that create one closure, and the closures around it. A run that has passed one
 * of them has probably handed the closure over, but so may any other thread that executes the same code.
 */
final class TaskOrigin {
    /** The packages whose methods run a closure as part of the caller's work, and do not keep it as a callback. */
    private static final List<String> COMBINATORS = List.of("java.", "kotlinx.", "reactor.", "io.reactivex.");

    /** From the closure's own sites outward. */
    final List<CreationSite> sites;
    /** Whether several methods refer to the same method. A stack does not show which reference is running. */
    final boolean isAmbiguous;

    /**
     * The enclosing closures count because in {@code items.forEach(i -> tasks.add(runAsync(() -> …)))}, the run has
     * left the outer lambda by the time that it waits for the tasks.
     */
    TaskOrigin(List<CreationSite> own) {
        List<CreationSite> all = new ArrayList<>(own);
        for (List<CreationSite> inner = own; !inner.isEmpty() && !areInSeveralMethods(inner); all.addAll(inner)) {
            List<CreationSite> outer = enclosing(inner.getFirst());
            inner = outer.stream()
                    .filter(_ -> !areInSeveralMethods(outer))
                    .filter(site -> COMBINATORS.stream().anyMatch(site.receiver()::startsWith) && !all.contains(site))
                    .toList();
        }
        sites = List.copyOf(all);
        isAmbiguous = areInSeveralMethods(own);
    }

    private static boolean areInSeveralMethods(List<CreationSite> sites) {
        return !sites.stream().allMatch(site -> site.isIn(sites.getFirst().place()));
    }

    /** Returns the sites of the lambda or anonymous class that contains a site. */
    private static List<CreationSite> enclosing(CreationSite site) {
        List<CreationSite> ofLambda =
                CreationSite.find(site.host(), site.place().getMethodName());
        Class<?> outer = CreationSite.hostOf(site.host());
        return ofLambda.isEmpty() && outer != null
                ? CreationSite.find(outer, site.host().getName())
                : ofLambda;
    }

    /** Returns whether a thread with these frames, innermost first, may have created the closure. */
    boolean mayBeIn(List<StackTraceElement> frames) {
        for (int i = 0; i < frames.size(); i++) {
            StackTraceElement frame = frames.get(i);
            for (CreationSite site : sites) {
                if (site.precedes(frame)) {
                    return true;
                }
            }
            if (i > 0
                    && SuspendCalls.isRunBlocking(frames.get(i - 1))
                    && SuspendCalls.mayCall(frame, sites.getLast())) {
                return true;
            }
        }
        return false;
    }

    @Override
    public String toString() {
        StackTraceElement place = sites.getFirst().place();
        return "line " + place.getLineNumber() + " of " + place.getClassName();
    }
}
