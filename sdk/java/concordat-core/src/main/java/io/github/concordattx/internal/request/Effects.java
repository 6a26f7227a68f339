package io.github.concordattx.internal.request;

import io.github.concordattx.Outcome;
import io.github.concordattx.internal.localtx.RollbackScope;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.function.Consumer;

/**
 * Records what a request does outside its own databases: calls, payloads and callbacks. Rolling back a local
 * transaction cannot undo these effects. Each effect therefore records its thread and a sequence number, so that a
 * rollback can identify the effects that occurred inside its local transaction.
 *
 * <p>For example, a {@code @Transactional} method calls a service that writes, and then rolls back. The service's
 * branch would still commit with the run, so the request is no longer allowed to succeed.
 */
public final class Effects {
    /** A call, a payload, a callback, or a task that was handed to another thread. */
    static final class Effect {
        /**
         * Maps each thread responsible for the effect to the sequence number at which that thread acted. For example,
         * if thread A creates a task as effect 2, and the task makes a call on thread B as effect 5, the call's origins
         * map A to 2 and B to 5. A rollback on either thread can then tell whether it covers the call.
         */
        final Map<Thread, Integer> origins = new HashMap<>(Context.current().parents());

        /** Whether the effect adds work to the global commit. True for payloads and for calls that wrote data. */
        private boolean commitsSomething;
        /** Whether a local transaction or savepoint around the effect was rolled back. */
        private volatile boolean rolledBack;
    }

    /**
     * The event that a callback waits for. If a COMMIT or ROLLBACK callback is registered in a local transaction that
     * then rolls back, the callback is treated as if the run had rolled back. A COMPLETION callback always receives the
     * run's actual outcome.
     */
    public enum Trigger {
        COMMIT,
        ROLLBACK,
        COMPLETION
    }

    /** A registered callback. Its origin is null if the trigger is COMPLETION. */
    private record Callback(Consumer<Outcome> code, Trigger trigger, Effect origin) {
        boolean isUndone() {
            return origin != null && origin.rolledBack;
        }

        /** Returns false for an after-commit callback whose local transaction was rolled back. */
        boolean isWanted() {
            return trigger != Trigger.COMMIT || !isUndone();
        }

        /** Returns the callback, adapted to receive ABORT instead of COMMIT if its local transaction rolled back. */
        Consumer<Outcome> withLocalOutcome() {
            return isUndone() ? outcome -> code.accept(outcome == Outcome.COMMIT ? Outcome.ABORT : outcome) : code;
        }
    }

    /** All effects in the order in which they began. The index is an effect's sequence number, or position. */
    private final List<Effect> history = new ArrayList<>();
    /** The JSON payloads, by participant name. */
    private final Map<String, String> payloads = new LinkedHashMap<>();

    private final List<Callback> callbacks = new ArrayList<>();

    /** Appends an effect of the current thread to the history. */
    synchronized Effect begin() {
        Effect effect = new Effect();
        effect.origins.put(Thread.currentThread(), history.size());
        history.add(effect);
        return effect;
    }

    /**
     * Records whether a call wrote. Receipts alone do not show this, because a service that holds its branch open
     * returns none.
     */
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

    /**
     * Marks the start of a local transaction or savepoint on this thread. The returned scope must be notified if that
     * transaction or savepoint rolls back.
     */
    public synchronized RollbackScope beginScope() {
        int start = history.size();
        Thread thread = Thread.currentThread();
        return () -> rollBack(start, thread);
    }

    /**
     * Marks as rolled back every effect that the thread began at or after the given position. If one of those effects
     * is a task, the task's own effects are marked too.
     */
    private synchronized void rollBack(int position, Thread thread) {
        for (Effect effect : history.subList(position, history.size())) {
            if (effect.origins.getOrDefault(thread, -1) >= position) {
                effect.rolledBack = true;
            }
        }
    }

    /** Returns whether the run would commit a call or payload whose enclosing local transaction was rolled back. */
    synchronized boolean wouldCommitRolledBackWork() {
        return history.stream().anyMatch(effect -> effect.rolledBack && effect.commitsSomething);
    }

    /** Returns whether the request added a payload or made a call that wrote. */
    public synchronized boolean commitSomething() {
        return history.stream().anyMatch(effect -> effect.commitsSomething);
    }

    /** Returns whether any callback is waiting for the outcome. */
    synchronized boolean awaitOutcome() {
        return callbacks.stream().anyMatch(Callback::isWanted);
    }

    /** Counts all callbacks, including those whose local transaction was rolled back. */
    synchronized int countCallbacks() {
        return callbacks.size();
    }

    public synchronized Map<String, String> payloads() {
        return new LinkedHashMap<>(payloads);
    }

    /** Removes and returns the callbacks, so that each runs at most once. */
    synchronized List<Consumer<Outcome>> takeCallbacks() {
        List<Consumer<Outcome>> wanted = callbacks.stream()
                .filter(Callback::isWanted)
                .map(Callback::withLocalOutcome)
                .toList();
        callbacks.clear();
        return wanted;
    }
}
