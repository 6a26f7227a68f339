package app;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ArrayNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import io.github.concordattx.Action;
import io.github.concordattx.Concordat;
import io.github.concordattx.ConcordatException;
import io.github.concordattx.Isolation;
import io.github.concordattx.Result;
import io.github.concordattx.SigningKeys;
import io.github.concordattx.Transaction;
import io.github.concordattx.http.ConcordatHttpClient;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpRequest.BodyPublishers;
import java.net.http.HttpResponse;
import java.net.http.HttpResponse.BodyHandlers;
import java.nio.charset.StandardCharsets;
import java.nio.file.Path;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.Statement;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Collections;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import javax.sql.rowset.serial.SerialClob;

/** Runs the steps of one request. */
final class Script {
    static final ExecutorService THREADS = Executors.newCachedThreadPool();
    static final HttpClient HTTP = HttpClient.newBuilder()
            .version(HttpClient.Version.HTTP_1_1)
            .followRedirects(HttpClient.Redirect.NORMAL)
            .build();
    private static final Map<JsonNode, Concordat> CLIENTS = new ConcurrentHashMap<>();
    private static volatile JsonNode stored;

    @SuppressWarnings("serial")
    private static final class Failed extends RuntimeException {
        final int status;

        Failed(int status) {
            super("failed on purpose");
            this.status = status;
        }
    }

    private final Variant variant;
    private final Jdbc jdbc;
    private final HttpServletResponse response;
    private final ObjectNode report = Main.JSON.createObjectNode().put("runs", 0);
    private final ArrayNode results = report.putArray("results");
    private Thread caller; // guarded by this

    /** The framework's exception handler answers it with status 200 and this report. */
    @SuppressWarnings("serial")
    static final class Thrown extends RuntimeException {
        static final String REPORT = "{\"results\": [\"handled\"]}";
    }

    private Script(Variant variant, HttpServletResponse response) {
        this.variant = variant;
        jdbc = new Jdbc(variant.access()::pool);
        this.response = response;
    }

    static void serve(Variant variant, HttpServletRequest request, HttpServletResponse response) throws IOException {
        Variant.Response result = new Script(variant, response).run(request.getInputStream());
        if (result.status() != 200) {
            response.setStatus(result.status());
        }
        response.getOutputStream().write(result.body().getBytes(StandardCharsets.UTF_8));
    }

    /** Serves a call of Dubbo or gRPC, which has no step "write". */
    static Variant.Response serve(Variant variant, String script) {
        return new Script(variant, null).run(new ByteArrayInputStream(script.getBytes(StandardCharsets.UTF_8)));
    }

    private Variant.Response run(InputStream script) {
        int status = 200;
        try {
            steps(Main.JSON.readTree(script));
        } catch (Thrown e) {
            throw e;
        } catch (Exception e) {
            status = e instanceof Failed failed ? failed.status : 500;
            describe(e);
        }
        return new Variant.Response(status, report());
    }

    static void serveHeaders(HttpServletRequest request, HttpServletResponse response) throws IOException {
        String name = "Concordat-Transaction";
        boolean seesHeader = request.getHeader(name) != null
                || request.getHeaders(name).hasMoreElements()
                || Collections.list(request.getHeaderNames()).stream().anyMatch(name::equalsIgnoreCase);

        response.setHeader("Cache-Control", "max-age=60");
        response.getWriter().write("{\"results\": [\"%s\", \"%s\"]}".formatted(Concordat.inTransaction(), seesHeader));
    }

    private synchronized String report() {
        return report.toString();
    }

    private synchronized void give(Object result) {
        results.add(result == null ? null : result.toString());
    }

    private synchronized void describe(Exception e) {
        StringBuilder message = new StringBuilder();
        for (Throwable t = e; t != null; t = t.getCause()) {
            message.append(t).append('\n');
        }
        ObjectNode error = report.putObject("error").put("kind", kind(e)).put("message", message.toString());
        ConcordatException own = find(e);
        if (own != null) {
            error.put("id", own.id()).put("name", own.errorName());
        }
        if (own instanceof ConcordatException.Aborted aborted) {
            error.put("code", aborted.code());
        } else if (own instanceof ConcordatException.ClusterError cluster) {
            error.put("code", cluster.reason());
        } else if (own instanceof ConcordatException.UnknownOutcome unknown) {
            error.put("code", unknown.reason());
        }
    }

    private static ConcordatException find(Throwable e) {
        return e == null ? null : e instanceof ConcordatException own ? own : find(e.getCause());
    }

    private static String kind(Exception e) {
        ConcordatException own = find(e);
        return own == null
                ? "other"
                : own.getClass()
                        .getSimpleName()
                        .replace("Error", "")
                        .replaceAll("(?<=.)[A-Z]", "-$0")
                        .toLowerCase(Locale.ROOT);
    }

    /** Passes a checked exception through a callback that declares none. */
    @SuppressWarnings("unchecked")
    static <E extends Exception> void unchecked(Action<Exception> action) throws E {
        try {
            action.run();
        } catch (Exception e) {
            throw (E) e;
        }
    }

    static Future<?> fork(Action<Exception> action) {
        return THREADS.submit(Concordat.propagate(() -> unchecked(action)));
    }

    static void await(Future<?> future) throws Exception {
        try {
            future.get();
        } catch (ExecutionException e) {
            if (e.getCause() instanceof Error error) {
                throw error;
            }
            throw (Exception) e.getCause();
        }
    }

    static HttpResponse<String> post(HttpClient client, String url, Map<String, String> headers, String body)
            throws Exception {
        InputStream readableOnce = new ByteArrayInputStream(body.getBytes(StandardCharsets.UTF_8));
        HttpRequest.Builder request = HttpRequest.newBuilder(URI.create(url))
                .header("Content-Type", "application/json") // Without it, Express and FastAPI do not read the script.
                .POST(
                        Concordat.inTransaction() && client instanceof ConcordatHttpClient && !Main.IS_BENCHMARK
                                ? BodyPublishers.ofInputStream(() -> readableOnce)
                                : BodyPublishers.ofString(body));
        headers.forEach(request::header);
        return client.send(request.build(), BodyHandlers.ofString());
    }

    static Isolation isolation(String name) {
        return Isolation.valueOf(name.replace('-', '_').toUpperCase(Locale.ROOT));
    }

    private void steps(JsonNode parent) throws Exception {
        for (JsonNode step : parent.path("steps")) {
            step(step);
        }
    }

    private void step(JsonNode s) throws Exception {
        String db = s.path("db").asText("");
        long row = s.path("row").asLong(0);
        long n = s.path("n").asLong(0);
        Action<Exception> steps = () -> steps(s);
        switch (s.get("op").asText()) {
            case "add" -> access(db).add(db, row, n);
            case "insert" -> access(db).insert(db, row, n);
            case "read" -> give(access(db).read(db, row, s.path("lock").asBoolean(false)));
            case "exec" -> exec(db, s.get("sql").asText(), s.path("direct").asBoolean(false));
            case "query" -> query(db, s.get("sql").asText(), steps);
            case "insert_many" -> access(db).withConnection(db, connection -> Bulk.insert(connection, row, n));
            case "scan" -> give(access(db).withConnection(db, connection -> Bulk.scan(connection, s)));
            case "store" -> stored = s;
            case "recall" -> steps(stored);
            case "collect" -> System.gc();
            case "begin" -> begin(db, s);
            case "connection" -> jdbc.connection(db, s.path("schema").asText(""), steps);
            case "outer" -> access(db).outer(db, steps);
            case "socket_timeout" -> Jdbc.held(db).peek().setNetworkTimeout(Runnable::run, 200);
            case "client_info" -> Jdbc.held(db).peek().setClientInfo("ApplicationName", "ann");
            case "auto_commit", "set_read_only", "rollback", "savepoint", "batch", "prepare_early" ->
                Jdbc.onHeld(db, s, steps);
            case "stream" -> Jdbc.stream(db, s, steps);
            case "catalogs" -> Jdbc.held(db).peek().getMetaData().getCatalogs().close();
            case "is_valid" -> Jdbc.held(db).peek().isValid(60);
            case "bind" -> bind(db, s);
            case "prepared" -> give(access(db).withConnection(db, connection -> Prepared.run(connection, s)));
            case "cancel_prepared" -> Prepared.cancelLatest();
            case "set_rollback_only" -> Concordat.setRollbackOnly("on purpose");
            case "active" -> give(Concordat.inTransaction());
            case "try" -> {
                try {
                    steps.run();
                    give("ok");
                } catch (InterruptedException e) {
                    Thread.currentThread().interrupt();
                    give("other");
                } catch (Exception e) {
                    give(kind(e));
                }
            }
            case "fail" -> throw new Failed(s.get("status").asInt());
            case "throw" -> throw new Thrown();
            case "panic" -> throw new AssertionError("panic on purpose");
            case "sleep" -> Thread.sleep(n);
            case "ask" ->
                steps(Main.JSON.readTree(
                        post(HTTP, s.get("url").asText(), Map.of(), report()).body()));
            case "call" -> call(s);
            case "rpc" -> receive(Rpc.INSTANCE.callDirectly(s));
            case "rpc_address" -> give(Rpc.INSTANCE.address());
            case "write" -> {
                response.getOutputStream().write(" ".repeat((int) n).getBytes(StandardCharsets.UTF_8));
                if (s.path("flush").asBoolean(false)) {
                    response.flushBuffer();
                }
            }
            case "parallel" -> parallel(s);
            case "background" -> fork(steps);
            case "lost" -> await(THREADS.submit(() -> unchecked(steps)));
            case "transaction" -> transaction(s);
            case "cancel" -> cancel();
            case "payload" ->
                Concordat.addPayload(
                        s.get("participant").asText(), s.get("payload").toString());
            case "after_commit" -> {
                if (s.path("framework").asBoolean(false)) {
                    variant.access().step(s, steps);
                } else {
                    Concordat.afterCommit(() -> unchecked(steps));
                }
            }
            case "after_rollback" -> {
                if (s.path("framework").asBoolean(false)) {
                    variant.access().step(s, steps);
                } else {
                    Concordat.afterRollback(() -> unchecked(steps));
                }
            }
            case "outside" -> Concordat.outside(steps);
            case "independent" -> Concordat.independentCalls();
            case "submit" -> {
                Map<String, String> payloads = new LinkedHashMap<>();
                s.path("steps")
                        .forEach(payload -> payloads.put(
                                payload.get("participant").asText(),
                                payload.get("payload").toString()));
                submitted(options(s).submit(payloads));
            }
            case "get" -> give(client(s).get(s.get("id").asText()));
            default -> variant.access().step(s, steps);
        }
    }

    private Access access(String db) {
        return Jdbc.held(db).isEmpty() ? variant.access() : jdbc;
    }

    private void begin(String db, JsonNode s) throws Exception {
        Access.Options options = Access.Options.of(s);
        String end = s.path("end").asText("commit");
        if (s.path("separate").asBoolean(false)) {
            access(db).beginSeparate(db, options, end, () -> steps(s));
        } else {
            access(db).begin(db, options, end, () -> steps(s));
        }
    }

    /** Runs a statement with one parameter, which is a string or a large object. */
    private void bind(String db, JsonNode s) throws Exception {
        access(db).withConnection(db, connection -> {
            try (PreparedStatement statement =
                    connection.prepareStatement(s.get("sql").asText())) {
                if (s.has("clob")) {
                    statement.setClob(1, new SerialClob(s.get("clob").asText().toCharArray()));
                } else {
                    statement.setString(1, s.get("string").asText());
                }
                return statement.execute();
            }
        });
    }

    private void exec(String db, String sql, boolean direct) throws Exception {
        Access.Sql<Integer> exec = connection -> {
            try (Statement statement = connection.createStatement()) {
                return statement.execute(sql) ? 0 : statement.getUpdateCount();
            }
        };
        try (Connection connection = direct ? access(db).pool(db).getConnection() : null) {
            give(direct ? exec.apply(connection) : access(db).withConnection(db, exec));
        }
    }

    private void query(String db, String sql, Action<Exception> steps) throws Exception {
        access(db).withConnection(db, connection -> {
            try (PreparedStatement statement = connection.prepareStatement(sql);
                    ResultSet rows = statement.executeQuery()) {
                while (rows.next()) {
                    give(rows.getString(1));
                    unchecked(steps);
                }
                return null;
            }
        });
    }

    private void call(JsonNode s) throws Exception {
        Map<String, String> headers = new HashMap<>();
        s.path("headers").forEachEntry((name, value) -> headers.put(name, value.asText()));
        receive(variant.http().apply(s.path("via").asText("")).post(s.get("url").asText(), headers, s.toString()));
    }

    private void receive(Variant.Response answer) throws IOException {
        String body = Objects.toString(answer.body(), "").strip();
        if (body.startsWith("{")) {
            Main.JSON.readTree(body).path("results").forEach(result -> give(result.isNull() ? null : result.asText()));
        }
        if (answer.status() >= 400) {
            throw new IOException("status " + answer.status() + ": " + body);
        }
    }

    private void parallel(JsonNode s) throws Exception {
        CompletableFuture<Void> failed = new CompletableFuture<>();
        CountDownLatch running = new CountDownLatch(s.get("steps").size());
        List<Thread> threads = new ArrayList<>();
        for (JsonNode step : s.get("steps")) {
            threads.add(new Thread(Concordat.propagate(() -> {
                try {
                    step(step);
                } catch (Throwable e) {
                    if (failed.completeExceptionally(e) && s.path("cancel").asBoolean(false)) {
                        threads.forEach(Thread::interrupt);
                    }
                } finally {
                    running.countDown();
                }
            })));
        }
        threads.forEach(Thread::start);
        running.await();
        failed.complete(null);
        await(failed);
    }

    private void transaction(JsonNode s) throws Exception {
        Thread outer = setCaller(Thread.currentThread());
        try {
            succeeded(options(s).run(() -> {
                synchronized (this) {
                    report.put("runs", report.get("runs").asInt() + 1);
                }
                steps(s);
            }));
        } finally {
            setCaller(outer);
            Thread.interrupted();
        }
    }

    private synchronized Thread setCaller(Thread thread) {
        Thread outer = caller;
        caller = thread;
        return outer;
    }

    private synchronized void cancel() {
        if (caller != null) {
            caller.interrupt();
        }
    }

    private synchronized void submitted(Result<Map<String, String>> result) {
        succeeded(result);
        ObjectNode returned = report.putObject("returned");
        result.value().forEach((participant, text) -> returned.set(participant, Main.parse(text)));
    }

    private synchronized void succeeded(Result<?> result) {
        report.put("id", result.id()).put("one_phase", result.onePhase());
        report.set("pending", Main.JSON.valueToTree(result.pending()));
    }

    private Transaction options(JsonNode s) {
        var transaction = client(s)
                .transaction()
                .hold(s.path("hold").asBoolean(false))
                .readWaits(!s.path("no_read_waits").asBoolean(false))
                .onePhaseCommit(s.path("one_phase").asBoolean(false));
        if (s.has("id")) {
            transaction = transaction.id(s.get("id").asText());
        }
        if (s.has("name")) {
            transaction = transaction.name(s.get("name").asText());
        }
        if (s.has("max_retries")) {
            transaction = transaction.maxRetries(s.get("max_retries").asInt());
        }
        if (!s.path("isolation").asText("").isEmpty()) {
            transaction = transaction.isolation(isolation(s.get("isolation").asText()));
        }
        if (s.has("timeout")) {
            transaction = transaction.timeout(Duration.ofMillis(s.get("timeout").asLong()));
        }
        return s.has("deadline")
                ? transaction.deadline(Duration.ofMillis(s.get("deadline").asLong()))
                : transaction;
    }

    private Concordat client(JsonNode s) {
        return !s.has("client")
                ? variant.client()
                : CLIENTS.computeIfAbsent(
                        s.get("client"),
                        c -> Concordat.builder()
                                .signingKeys(SigningKeys.fromEnvironment())
                                .nodes(c.get("nodes")
                                        .valueStream()
                                        .map(JsonNode::asText)
                                        .toList())
                                .credentials(
                                        c.has("credentials")
                                                ? Path.of(c.get("credentials").asText())
                                                : null)
                                .token(c.path("token").asText(""))
                                .ca(c.has("ca") ? Path.of(c.get("ca").asText()) : null)
                                .build());
    }
}
