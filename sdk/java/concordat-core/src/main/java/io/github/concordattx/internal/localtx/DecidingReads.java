package io.github.concordattx.internal.localtx;

import io.github.concordattx.internal.localtx.Outline.Target;
import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.SequencedMap;
import java.util.SequencedSet;
import java.util.Set;

/**
 * A pool's memory of its <em>deciding reads</em>: those that a branch has followed with a write to a table that they
 * name (L20). Every part of it is bounded. This class is thread-safe.
 */
public final class DecidingReads {
    static final int MAX_SHAPES = 4096;
    static final int MAX_TARGETS = 8;
    static final int MAX_STUCK = 256;
    /** How often a read runs before the pool trusts that no write follows it. */
    static final int TRIAL_RUNS = 20;

    /** A read's shape. An ORM sends the same text whether or not a write follows, so GET and HEAD have their own. */
    record ReadKey(String shape, boolean ofGet) {}

    private static final class Entry {
        int runs;
        List<Target> targets = List.of();
    }

    /** In the order of their last use. */
    private final SequencedMap<ReadKey, Entry> shapes = new LinkedHashMap<>(16, 0.75f, true);
    /** The branches that an ordinary request has given up on. */
    private final SequencedSet<String> stuck = new LinkedHashSet<>();

    private volatile boolean hasAny;

    /** Returns whether an ordinary request can have a reason to wait. It takes no lock. */
    public boolean hasAny() {
        return hasAny;
    }

    /** Counts a read's run in a branch. Returns its targets, which are none while it is on trial, or else null. */
    synchronized List<Target> run(ReadKey key) {
        Entry entry = entry(key);
        boolean isOnTrial = entry.runs < TRIAL_RUNS;
        entry.runs += isOnTrial ? 1 : 0;
        return isOnTrial || !entry.targets.isEmpty() ? entry.targets : null;
    }

    synchronized List<Target> targets(ReadKey key) {
        Entry entry = shapes.get(key);
        return entry == null ? List.of() : entry.targets;
    }

    synchronized void learn(ReadKey key, Target target) {
        Entry entry = entry(key);
        if (!entry.targets.contains(target)) {
            List<Target> targets = new ArrayList<>(entry.targets);
            targets.add(target);
            entry.targets = List.copyOf(targets.subList(Math.max(targets.size() - MAX_TARGETS, 0), targets.size()));
        }
        hasAny |= !key.ofGet;
    }

    private Entry entry(ReadKey key) {
        Entry entry = shapes.computeIfAbsent(key, _ -> new Entry());
        if (shapes.size() > MAX_SHAPES) {
            shapes.pollFirstEntry();
        }
        return entry;
    }

    synchronized void forget() {
        shapes.clear();
        hasAny = false;
    }

    synchronized Set<String> stuckBranches() {
        return Set.copyOf(stuck);
    }

    synchronized void updateStuck(Set<String> decided, Set<String> givenUp) {
        stuck.removeAll(decided);
        givenUp.forEach(stuck::addLast);
        while (stuck.size() > MAX_STUCK) {
            stuck.removeFirst();
        }
    }
}
