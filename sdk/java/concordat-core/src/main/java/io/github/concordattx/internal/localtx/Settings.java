package io.github.concordattx.internal.localtx;

import io.github.concordattx.internal.branch.Branch;
import io.github.concordattx.internal.branch.SqlText;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.stream.Stream;

/**
 * Prevents settings from leaking between the JDBC connections that a request has open. Each is represented by a {@link
 * Session}, and all of them share the branch's one physical connection. The application believes that they are
 * separate, so a schema or role set on one must not affect another.
 *
 * <p>For example, if session A changes search_path, session B remembers the previous value. B's next statement is
 * allowed only if that value has been restored, and otherwise fails the run.
 */
final class Settings {
    /**
     * One session's view of the settings, by name. A null value could not be read, and never counts as restored.
     *
     * @param changed the original values of the settings that this session changed
     * @param expected the values that this session expects for settings that other sessions changed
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
        // The session's attempt to reset its settings may have been refused.
        touched |= view != null && !view.changed.isEmpty();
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

    /** Fails the run unless the connection's settings are those that the session expects. Ignores closed sessions. */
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

    /** Records that a requested change was skipped, so the settings may not be what the application intended. */
    void touch() {
        touched = true;
    }

    boolean wereTouched() {
        return touched;
    }

    /**
     * Returns the only open session that has changed settings. Returns null if there is no such session, or if another
     * session changed settings after it did.
     */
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
