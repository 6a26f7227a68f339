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
 * <p>For example, if session A changes search_path, this class records the previous value as the one that session B
 * expects. If B executes a statement before that value has been restored, the run fails.
 */
final class Settings {
    /**
     * One session's view of the settings, keyed by setting name. A null value means that the setting could not be read,
     * so it can never be verified as restored.
     *
     * @param changed the original values of the settings that this session changed
     * @param expected the values that this session expects for settings that other sessions changed
     */
    private record View(Map<String, String> changed, Map<String, String> expected) {}

    private final Branch branch;
    private final Map<Session, View> open = new HashMap<>();
    /** Whether any session changed a setting or tried to. If so, the connection may be unsafe to reuse. */
    private boolean touched;

    Settings(Branch branch) {
        this.branch = branch;
    }

    /**
     * Registers a session. Like a fresh connection, it expects the original value of every setting that other open
     * sessions have changed.
     *
     * @param hasEarlierSettings whether the application changed settings on this connection before the run. The names
     *     and original values of those settings are unknown
     */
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
        // Applications normally undo their changes before closing a connection. If the run has failed, however, the
        // library does not execute the statements that would undo them, so the changes may still be in effect.
        touched |= view != null && !view.changed.isEmpty();
    }

    /**
     * Checks that a statement will see the settings that its session expects, and saves the current value of each
     * setting that the statement will change.
     */
    void beforeStatement(Session session, SqlText text) {
        // Skip the check if the statement only changes settings. It may be about to replace another session's value,
        // such as a tenant id, with the value that this session needs.
        if (!text.onlyChangesSettings()) {
            verify(session);
        }
        if (!text.has(SqlText.Trait.SESSION)) {
            return;
        }

        touched = true;
        session.handle.hasSettings = true;
        View own = open.get(session);

        // Save each setting's current value: as the original value for this session, and as the expected value for all
        // other sessions.
        for (String name : text.sessionSettings().isEmpty() ? Set.of(SqlText.UNKNOWN) : text.sessionSettings()) {
            String value = read(name);
            for (Map.Entry<Session, View> entry : open.entrySet()) {
                Map<String, String> memory = entry.getKey().equals(session) ? own.changed : entry.getValue().expected;
                memory.putIfAbsent(name, value);
            }

            // This session is overwriting the setting, so other sessions' earlier changes no longer affect it.
            if (value != null) {
                own.expected.remove(name);
            }
        }
    }

    /**
     * Fails the run unless the connection's settings have the values that the session expects. Ignores closed sessions.
     */
    void verify(Session session) {
        View view = open.get(session);
        if (view == null) {
            return;
        }
        view.expected.forEach((name, value) -> {
            if (value == null || !value.equals(read(name))) {
                String setting = name.equals(SqlText.UNKNOWN) ? "the session's state" : name;
                throw branch.run.fail(Overlap.failure("one connection changed " + setting + " while another is open"));
            }
        });
        view.expected.clear();
    }

    /** Returns a setting's current value, or null if its name is unknown. A database error fails the run. */
    private String read(String name) {
        return branch.own(() -> branch.dialect().setting(name));
    }

    /**
     * Marks the connection as unsafe to reuse. Once the run has failed or ended, the library ignores setSchema and
     * setCatalog, and calls this method instead. The ignored call may have been meant to restore the original value, so
     * the connection could be left with the wrong schema or catalog.
     */
    void touch() {
        touched = true;
    }

    boolean wereTouched() {
        return touched;
    }

    /**
     * Returns the only open session that has changed settings, or null if there is not exactly one. Also returns null
     * if that session may still be affected by a change from another session, which has since closed.
     */
    Session soleOwner() {
        List<Session> owners = owners().toList();
        return owners.size() == 1 && open.get(owners.get(0)).expected.isEmpty() ? owners.get(0) : null;
    }

    /**
     * Returns whether all other open sessions have left the settings unchanged. If {@code session} is null, every open
     * session is checked.
     */
    boolean belongOnlyTo(Session session) {
        return owners().allMatch(owner -> owner.equals(session));
    }

    private Stream<Session> owners() {
        return open.keySet().stream()
                .filter(session -> !open.get(session).changed.isEmpty());
    }
}
