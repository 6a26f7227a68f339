package io.github.concordattx.internal.request;

import io.github.concordattx.Outcome;
import io.github.concordattx.internal.localtx.Scope;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.function.Consumer;

/**
 * What a request has done outside its own databases: calls, payloads and callbacks. The rollback of a local transaction
 * cannot undo these, so each remembers when and for which threads it was made.
 */
public final class Effects {
    /** One call, payload, callback, or task for another thread. */
    static final class Effect {
        /** The threads that have led to it, each with the position at which it did. */
        final Map<Thread, Integer> origins = new HashMap<>(Context.current().parents());

        private boolean commitsSomething;
        private volatile boolean rolledBack;
    }

    /** What a callback waits for. Only COMPLETION ignores the local transactions around it. */
    public enum Trigger {
        COMMIT,
        ROLLBACK,
        COMPLETION
    }

    /** The origin is null for COMPLETION. */
    private record Callback(Consumer<Outcome> code, Trigger trigger, Effect origin) {
        boolean isUndone() {
            return origin != null && origin.rolledBack;
        }

        boolean isWanted() {
            return trigger != Trigger.COMMIT || !isUndone();
        }

        /** What a local transaction has rolled back stays so after a commit. */
        Consumer<Outcome> withLocalOutcome() {
            return isUndone() ? outcome -> code.accept(outcome == Outcome.COMMIT ? Outcome.ABORT : outcome) : code;
        }
    }

    private final List<Effect> history = new ArrayList<>();
    private final Map<String, String> payloads = new LinkedHashMap<>();
    private final List<Callback> callbacks = new ArrayList<>();

    synchronized Effect begin() {
        Effect effect = new Effect();
        effect.origins.put(Thread.currentThread(), history.size());
        history.add(effect);
        return effect;
    }

    /** A call may have written without receipts, in a hold. */
    synchronized void addCall(Effect call, boolean wrote) {
        call.commitsSomething = wrote;
    }

    synchronized void addPayload(String participant, String json) {
        if (payloads.putIfAbsent(participant, json) != null) {
            throw new IllegalArgumentException("the run already has a payload for " + participant + "; merge them");
        }
        begin().commitsSomething = true;
    }

    synchronized void addCallback(Consumer<Outcome> code, Trigger trigger) {
        callbacks.add(new Callback(code, trigger, trigger == Trigger.COMPLETION ? null : begin()));
    }

    /** Begins the scope of a local transaction or savepoint of this thread. */
    public synchronized Scope beginScope() {
        int start = history.size();
        Thread thread = Thread.currentThread();
        return () -> rollBack(start, thread);
    }

    /** Notes that the application has rolled back what a thread has done or started since a position. */
    private synchronized void rollBack(int position, Thread thread) {
        for (Effect effect : history.subList(position, history.size())) {
            if (effect.origins.getOrDefault(thread, -1) >= position) {
                effect.rolledBack = true;
            }
        }
    }

    synchronized boolean wouldCommitRolledBackWork() {
        return history.stream().anyMatch(effect -> effect.rolledBack && effect.commitsSomething);
    }

    public synchronized boolean commitSomething() {
        return history.stream().anyMatch(effect -> effect.commitsSomething);
    }

    synchronized boolean awaitOutcome() {
        return callbacks.stream().anyMatch(Callback::isWanted);
    }

    /** Includes those that a local rollback has undone. */
    synchronized int countCallbacks() {
        return callbacks.size();
    }

    public synchronized Map<String, String> payloads() {
        return new LinkedHashMap<>(payloads);
    }

    /** Removes the callbacks, so that each runs at most once. */
    synchronized List<Consumer<Outcome>> takeCallbacks() {
        List<Consumer<Outcome>> wanted = callbacks.stream()
                .filter(Callback::isWanted)
                .map(Callback::withLocalOutcome)
                .toList();
        callbacks.clear();
        return wanted;
    }
}
