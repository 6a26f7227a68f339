package io.github.concordattx.internal.wire;

import io.github.concordattx.internal.support.Json;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.lang.StackWalker.StackFrame;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.StandardOpenOption;
import java.security.CodeSource;
import java.util.Arrays;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.Supplier;
import java.util.regex.Pattern;

/** Records what one test request shows, for the report of {@code concordat survey} (L13). */
public final class Survey {
    /** The file that receives the records, or "" if no survey is in progress. */
    public static volatile String file = System.getenv().getOrDefault("CONCORDAT_SURVEY", "");

    private static final Pattern LIBRARY_OR_PROXY = Pattern.compile("io\\.github\\.concordattx\\..*|.*\\$\\$.*");
    private static final Pattern FRAMEWORK = Pattern.compile(
            "(javax?|jakarta|jdk|sun|kotlin|com\\.zaxxer|org\\.(springframework|hibernate|apache|mybatis|jooq))\\..*");

    private static final int LONGEST_STATEMENT = 64 << 10;

    private record Seen(String file, String shape, boolean inRequest) {}

    private static final Set<Seen> SEEN = ConcurrentHashMap.newKeySet();

    private final Path path = Path.of(file);
    private final String id;

    public Survey(String id) {
        this.id = id;
    }

    public static boolean isOn() {
        return !file.isEmpty();
    }

    /** Records the first statement of each shape inside a request, and outside one, where {@code request} is null. */
    public static void statement(Survey request, String sql, Supplier<String> shape) {
        if (!sql.isEmpty()
                && sql.length() <= LONGEST_STATEMENT
                && SEEN.add(new Seen(file, shape.get(), request != null))) {
            (request != null ? request : new Survey("")).write("statement", Map.of("sql", sql, "site", site()));
        }
    }

    public void refusal(String message) {
        write("refusal", Map.of("message", message, "site", site()));
    }

    /** Records the site of a problem that fails the request only if it reports success. */
    void objection(String message) {
        write("objection", Map.of("message", message, "site", site()));
    }

    public void discard(String site) {
        write("discard", Map.of("site", site));
    }

    /** {@code failure} says why a successful request could not commit, or is empty. */
    public void end(String route, int status, boolean usedDatabase, String failure) {
        write("end", Map.of("route", route, "status", status, "database", usedDatabase, "message", failure));
    }

    private void write(String event, Map<String, Object> fields) {
        Map<String, Object> record = new HashMap<>(fields);
        record.put("request", id);
        record.put("event", event);

        // Test processes share the file, so a record must be a single write.
        try (var out = Files.newByteChannel(path, StandardOpenOption.APPEND)) {
            out.write(StandardCharsets.UTF_8.encode(new Json(record) + "\n"));
        } catch (IOException e) {
            throw new UncheckedIOException(e);
        }
    }

    /** Returns the innermost line of the application's own classes, or else of a JAR that is not a known framework. */
    public static String site() {
        List<StackFrame> candidates = StackWalker.getInstance(StackWalker.Option.RETAIN_CLASS_REFERENCE)
                .walk(frames -> frames.takeWhile(frame -> !beginsRequest(frame))
                        .filter(frame -> frame.getLineNumber() > 0
                                && !isOfAspect(frame)
                                && !LIBRARY_OR_PROXY
                                        .matcher(frame.getClassName())
                                        .matches())
                        .toList());

        return candidates.stream()
                .filter(Survey::isInDirectory)
                .findFirst()
                .or(() -> candidates.stream()
                        .filter(frame ->
                                !FRAMEWORK.matcher(frame.getClassName()).matches())
                        .findFirst())
                .map(frame -> frame.getClassName() + "." + frame.getMethodName() + "(" + frame.getFileName() + ":"
                        + frame.getLineNumber() + ")")
                .orElse("");
    }

    /** The frames beyond this one belong to the server or to the test. MockMvc may have no filters. */
    private static boolean beginsRequest(StackFrame frame) {
        return (frame.getClassName().endsWith(".ConcordatFilter")
                        && frame.getMethodName().equals("serve"))
                || frame.getClassName().equals("org.springframework.test.web.servlet.TestDispatcherServlet");
    }

    /** An aspect around every repository would be the site of all statements. */
    private static boolean isOfAspect(StackFrame frame) {
        return Arrays.stream(frame.getDeclaringClass().getDeclaredAnnotations())
                .anyMatch(annotation ->
                        annotation.annotationType().getName().equals("org.aspectj.lang.annotation.Aspect"));
    }

    private static boolean isInDirectory(StackFrame frame) {
        CodeSource source = frame.getDeclaringClass().getProtectionDomain().getCodeSource();
        return source != null && String.valueOf(source.getLocation()).matches("file:.*/");
    }
}
