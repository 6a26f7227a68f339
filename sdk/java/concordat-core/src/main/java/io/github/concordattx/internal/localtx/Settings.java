package io.github.concordattx.internal.localtx;

import io.github.concordattx.internal.branch.Branch;
import io.github.concordattx.internal.branch.SqlText;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.stream.Stream;

/**
 * Keeps the settings of a branch's sessions apart. To the application they are different connections, so a schema or
 * role that it sets on one must not apply to another that it holds at the same time. Each session therefore remembers
 * the values that others have changed, and runs a statement only if they are back.
 */
final class Settings {
    /**
     * Settings by name. A null value cannot be read, and so never counts as restored.
     *
     * @param changed what this session has changed, with the values from before
     * @param expected what others have changed, with the values that this session expects
     */
    private record View(Map<String, String> changed, Map<String, String> expected) {}

    private final Branch branch;
    private final Map<Session, View> open = new HashMap<>();
    private boolean touched;

    Settings(Branch branch) {
        this.branch = branch;
    }

    void open(Session session, boolean hasEarlierSettings) {
        View view = new View(new HashMap<>(), new HashMap<>());
        open.values().forEach(other -> view.expected.putAll(other.changed));
        if (hasEarlierSettings) {
            view.changed.put(SqlText.UNKNOWN, null);
        }
        open.put(session, view);
    }

    void close(Session session) {
        View view = open.remove(session);
        touched |= view != null && !view.changed.isEmpty(); // Its reset may have been refused.
    }

    void beforeStatement(Session session, SqlText text) {
        if (!text.onlyChangesSettings()) {
            verify(session);
        }
        if (!text.has(SqlText.Trait.SESSION)) {
            return;
        }

        touched = true;
        session.handle.hasSettings = true;
        View own = open.get(session);
        for (String name : text.sessionSettings().isEmpty() ? Set.of(SqlText.UNKNOWN) : text.sessionSettings()) {
            String value = read(name);
            for (Map.Entry<Session, View> entry : open.entrySet()) {
                Map<String, String> memory = entry.getKey().equals(session) ? own.changed : entry.getValue().expected;
                memory.putIfAbsent(name, value);
            }
            if (value != null) {
                own.expected.remove(name);
            }
        }
    }

    /** Fails the run unless the connection has the settings that a session expects. A closed one expects nothing. */
    void verify(Session session) {
        View view = open.get(session);
        if (view == null) {
            return;
        }
        view.expected.forEach((name, value) -> {
            if (value == null || !value.equals(read(name))) {
                String setting = name.equals(SqlText.UNKNOWN) ? "the session's state" : name;
                throw branch.run.refuse(
                        Overlap.describe("one connection has changed " + setting + " while another is open"));
            }
        });
        view.expected.clear();
    }

    private String read(String name) {
        return branch.own(() -> branch.dialect().setting(name));
    }

    /** Notes a change that was not carried out. */
    void touch() {
        touched = true;
    }

    boolean wereTouched() {
        return touched;
    }

    /** Returns the only open session that has changed settings, if no other has changed any since; or else null. */
    Session soleOwner() {
        List<Session> owners = owners().toList();
        return owners.size() == 1 && open.get(owners.get(0)).expected.isEmpty() ? owners.get(0) : null;
    }

    boolean belongOnlyTo(Session session) {
        return owners().allMatch(owner -> owner.equals(session));
    }

    private Stream<Session> owners() {
        return open.keySet().stream()
                .filter(session -> !open.get(session).changed.isEmpty());
    }
}
