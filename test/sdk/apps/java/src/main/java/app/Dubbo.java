package app;

import com.fasterxml.jackson.databind.JsonNode;
import io.github.concordattx.Concordat;
import io.github.concordattx.Service;
import io.github.concordattx.dubbo.ConcordatDubbo;
import java.io.IOException;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Proxy;
import java.util.Arrays;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutionException;
import java.util.stream.Collectors;
import org.apache.dubbo.common.extension.Activate;
import org.apache.dubbo.common.stream.StreamObserver;
import org.apache.dubbo.config.ApplicationConfig;
import org.apache.dubbo.config.ProtocolConfig;
import org.apache.dubbo.config.ReferenceConfig;
import org.apache.dubbo.config.RegistryConfig;
import org.apache.dubbo.config.ServiceConfig;
import org.apache.dubbo.config.bootstrap.DubboBootstrap;
import org.apache.dubbo.rpc.AppResponse;
import org.apache.dubbo.rpc.AsyncRpcResult;
import org.apache.dubbo.rpc.Filter;
import org.apache.dubbo.rpc.Invocation;
import org.apache.dubbo.rpc.Invoker;
import org.apache.dubbo.rpc.Result;
import org.apache.dubbo.rpc.RpcContext;
import org.apache.dubbo.rpc.RpcException;
import org.apache.dubbo.rpc.model.ApplicationModel;
import org.apache.dubbo.rpc.service.EchoService;
import org.apache.dubbo.rpc.service.GenericService;

/** Dubbo with its own protocol, or with Triple. */
public final class Dubbo extends Rpc {
    private static final String PROTOCOL = Main.VARIANT.endsWith("triple") ? "tri" : "dubbo";
    /** This is 127.0.0.1. Given that in its usual form, Dubbo would use the other interfaces. */
    private static final String LOOPBACK = "2130706433";

    private static final String WITHOUT_LIBRARY = "-concordatResponse,-concordatHandler";

    /** Most methods are the routes of the same name. */
    public interface Scripts {
        String run(String script);

        String byDefault(String script);

        String idle(String script);

        String guarded(String script);

        String headers(String script);

        String required(String script);

        String ignored(String script);

        String refused(String script);

        String independent(String script);

        String noReadWaits(String script);

        String serializable(String script);

        String repeatableRead(String script);

        String readCommitted(String script);

        String readUncommitted(String script);

        CompletableFuture<String> future(String script);

        /** Its future never completes. */
        CompletableFuture<String> late(String script);

        /** It fails as a handler does that passes on the error of its own call. */
        String rpcException(String script);

        void stream(String script, StreamObserver<String> results);
    }

    public interface Egress {
        String post(String script);
    }

    /** Its provider has no library, and calls {@link Scripts} as another application. */
    public interface Legacy {
        String run(String script);
    }

    /** It is excluded. */
    public interface Foreign {
        String headers(String script);
    }

    private final Map<Object, Object> references = new ConcurrentHashMap<>();
    private ProtocolConfig server;
    private ProtocolConfig others;

    Dubbo() {}

    private static String route(String method) {
        return switch (method) {
            case "byDefault" -> "/default";
            case "noReadWaits" -> "/no_read_waits";
            case "future", "late", "rpcException", "stream" -> "/run";
            default -> "/" + method.replaceAll("[A-Z]", "-$0").toLowerCase(Locale.ROOT);
        };
    }

    @Override
    void start(Service service, Variant variant, int threads) {
        System.setProperty("dubbo.application.logger", "jdk");
        System.setProperty("dubbo.shutdownHook.listenIgnore", "true");
        System.setProperty("user.home", ".");
        System.setProperty("dubbo.protocol.triple.rest.enabled", "false"); // It does not start beside Spring 7.
        java.util.logging.Logger.getLogger("")
                .getHandlers()[0]
                .setFilter(record -> Objects.toString(record.getLoggerName()).startsWith("io.github.concordattx."));

        ApplicationModel model = ApplicationModel.defaultModel();
        ConcordatDubbo.serve(model, service, path -> Plain.routeOf(route(path.replaceAll(".*/", ""))));
        ConcordatDubbo.exclude(model, List.of(Foreign.class.getName()));

        ApplicationConfig application = new ApplicationConfig("suite");
        application.setQosEnable(false);
        application.setRegisterMode("interface"); // or a metadata service listens on all interfaces
        application.setEnableFileCache(false);
        String[] ports = System.getenv("SPARE_PORTS").split(",", -1);
        server = protocol("server", ports[0], threads);
        others = protocol("others", ports[1], 1000);

        Scripts scripts = (Scripts) Proxy.newProxyInstance(
                Dubbo.class.getClassLoader(),
                new Class<?>[] {Scripts.class},
                (proxy, method, arguments) -> method.getDeclaringClass() == Object.class
                        ? method.invoke(this, arguments)
                        : serve(variant, method.getName(), (String) arguments[0]));
        DubboBootstrap.getInstance()
                .application(application)
                .registry(new RegistryConfig(RegistryConfig.NO_AVAILABLE))
                .service(provider(Scripts.class, scripts, server, "guard,errorsAsValues"))
                .service(provider(Egress.class, script -> "", others, WITHOUT_LIBRARY + ",-echo,egress"))
                .service(provider(Legacy.class, this::passOn, others, WITHOUT_LIBRARY))
                .service(provider(
                        Foreign.class, script -> (String) serve(variant, "headers", script), others, WITHOUT_LIBRARY))
                .start();
    }

    private static ProtocolConfig protocol(String id, String port, int threads) {
        ProtocolConfig protocol = new ProtocolConfig(PROTOCOL);
        protocol.setPort(Integer.valueOf(port));
        protocol.setId(id);
        protocol.setHost(LOOPBACK);
        protocol.setThreadpool(id.equals("server") ? "fixed" : "cached");
        protocol.setThreads(threads);
        if (id.equals("server")) {
            protocol.setQueues(1000); // as in a servlet container
        }
        return protocol;
    }

    private static <T> ServiceConfig<T> provider(Class<T> type, T implementation, ProtocolConfig at, String filters) {
        ServiceConfig<T> provider = new ServiceConfig<>();
        provider.setInterface(type);
        provider.setRef(implementation);
        provider.setProtocol(at);
        provider.setFilter(filters);
        return provider;
    }

    private static Object serve(Variant variant, String method, String script) {
        boolean seesHeader = RpcContext.getServerAttachment().getAttachment(TRANSACTION) != null
                || RpcContext.getServiceContext().getInvocation().getAttachment(TRANSACTION) != null;
        Variant.Response response = serve(variant, route(method), seesHeader, script);
        if (response.status() >= 400) {
            String text = pack(response.status(), response.body());
            throw method.equals("rpcException") ? new RpcException(text) : new IllegalStateException(text);
        }

        return switch (method) {
            case "future" -> CompletableFuture.completedFuture(response.body());
            case "late" -> new CompletableFuture<String>();
            default -> response.body();
        };
    }

    private String passOn(String script) {
        Scripts next = reference(Scripts.class, List.of(address()), Map.of("reference.filter", "-concordat,asLegacy"));
        return next.run(script);
    }

    @Override
    String address() {
        return LOOPBACK + ":" + server.getPort();
    }

    private <T> T ofOthers(Class<T> type, Map<String, String> parameters) {
        return reference(type, List.of(LOOPBACK + ":" + others.getPort()), parameters);
    }

    /** Without addresses, it is in this JVM. */
    private <T> T reference(Class<T> type, List<String> addresses, Map<String, String> parameters) {
        return type.cast(references.computeIfAbsent(List.of(type, addresses, parameters), key -> {
            ReferenceConfig<T> reference = new ReferenceConfig<>();
            reference.setInterface(type == GenericService.class ? Scripts.class.getName() : type.getName());
            reference.setGeneric(String.valueOf(type == GenericService.class));
            reference.setTimeout(Integer.valueOf(parameters.getOrDefault("timeout", "240000")));
            reference.setParameters(new HashMap<>(parameters));
            if (addresses.isEmpty()) {
                reference.setScope("local");
            } else {
                reference.setUrl(addresses.stream()
                        .map(address -> PROTOCOL + "://" + address)
                        .collect(Collectors.joining(";")));
            }
            return reference.get();
        }));
    }

    @Override
    Variant.Response call(String url, Map<String, String> headers, String body) {
        Egress egress = ofOthers(Egress.class, Map.of("retries", "0"));
        headers.forEach(
                (name, value) -> RpcContext.getClientAttachment().setAttachment(name.toLowerCase(Locale.ROOT), value));
        RpcContext.getClientAttachment().setAttachment(URL, url).setAttachment(TRANSACTION, "copied");
        try {
            return new Variant.Response(200, egress.post(body));
        } catch (RuntimeException e) {
            return responseIn(e);
        }
    }

    private static Variant.Response responseIn(RuntimeException e) {
        Variant.Response response = unpack(e.getMessage());
        if (response == null) {
            throw e;
        }
        return response;
    }

    @Override
    Variant.Response callDirectly(JsonNode step) throws Exception {
        List<String> addresses =
                step.path("to").valueStream().map(JsonNode::asText).toList();
        Map<String, String> parameters = new HashMap<>();
        step.path("parameters").forEachEntry((name, value) -> parameters.put(name, value.asText()));
        String script = step.toString();

        try {
            String how = step.path("how").asText("run");
            Object report = switch (how) {
                case "generic" ->
                    reference(GenericService.class, addresses, parameters)
                            .$invoke("run", new String[] {String.class.getName()}, new Object[] {script});
                case "legacy" -> ofOthers(Legacy.class, parameters).run(script);
                case "foreign" -> ofOthers(Foreign.class, parameters).headers(script);
                default -> callScripts(reference(Scripts.class, addresses, parameters), how, script);
            };
            return new Variant.Response(200, (String) report);
        } catch (ExecutionException e) {
            return responseIn((RuntimeException) e.getCause());
        } catch (RuntimeException e) {
            return responseIn(e);
        }
    }

    private static Object callScripts(Scripts scripts, String how, String script) throws Exception {
        return switch (how) {
            case "future" -> // What is chained to the future must run in the transaction.
                scripts.future(script)
                        .thenApply(report -> Concordat.inTransaction() ? report : "{\"results\": [\"lost\"]}")
                        .get();
            case "late" -> scripts.late(script).get();
            case "async" -> {
                scripts.run(script);
                yield RpcContext.getServiceContext().getCompletableFuture().get();
            }
            case "rpcException" -> scripts.rpcException(script);
            case "stream" -> {
                scripts.stream(script, Dubbo.<StreamObserver<String>>ignoring(StreamObserver.class));
                yield null;
            }
            default -> scripts.run(script);
        };
    }

    @SuppressWarnings("unchecked")
    private static <T> T ignoring(Class<? super T> type) {
        return (T) Proxy.newProxyInstance(
                Dubbo.class.getClassLoader(), new Class<?>[] {type}, (proxy, method, arguments) -> null);
    }

    @Override
    Reply forward(String route, Map<String, String> headers, String body) throws Exception {
        Scripts scripts =
                reference(Scripts.class, List.of(address()), Map.of("reference.filter", "-concordat", "retries", "0"));
        headers.forEach(RpcContext.getClientAttachment()::setAttachment);

        String text;
        boolean failed = false;
        try {
            String method = Arrays.stream(Scripts.class.getMethods())
                    .map(java.lang.reflect.Method::getName)
                    .filter(name -> route(name).equals(route) && !route.equals("/run"))
                    .findAny()
                    .orElse("/run".equals(route) ? "run" : "refused");
            text = route == null
                    ? (String) ((EchoService) scripts).$echo("")
                    : (String) Scripts.class.getMethod(method, String.class).invoke(scripts, body);
        } catch (InvocationTargetException | IllegalStateException e) {
            text = Objects.toString((e instanceof InvocationTargetException ? e.getCause() : e).getMessage());
            failed = true;
        }

        String receipts = RpcContext.getClientResponseContext().getAttachment(RECEIPTS);
        List<String> values = receipts == null ? List.of() : List.of(receipts);
        if (!failed) {
            return new Reply(200, text, values);
        }
        Variant.Response own = unpack(text);
        return own != null
                ? new Reply(own.status(), own.body(), values)
                : new Reply(statusOfLibrary(Objects.toString(receipts, ""), text), text, values);
    }

    /** Dubbo has no status, so the gateway tells it from the library's answer. */
    private static int statusOfLibrary(String receipts, String text) {
        if (receipts.startsWith("failed conflict") || receipts.startsWith("failed second-call")) {
            return 409;
        }
        return switch (receipts.split("[ ;]")[0]) {
            case "refused" -> 403;
            case "elsewhere" -> 421;
            case "busy" -> 429;
            default -> text.contains("requires a transaction") ? 400 : 500;
        };
    }

    /** The application's authentication, which comes even before Dubbo's own answer to $echo. */
    @Activate(group = "provider", value = "never", order = -200_000)
    public static final class Guard implements Filter {
        @Override
        public Result invoke(Invoker<?> next, Invocation invocation) {
            boolean isRejected = invocation.getMethodName().equals("$echo")
                    || (invocation.getMethodName().equals("guarded")
                            && !"Bearer secret".equals(invocation.getAttachment("authorization")));
            return isRejected
                    ? AsyncRpcResult.newDefaultAsyncResult(new IllegalStateException(pack(401, "")), invocation)
                    : next.invoke(invocation);
        }
    }

    /** The application's error handler, which answers with a value instead. */
    public static final class ErrorsAsValues implements Filter, Filter.Listener {
        @Override
        public Result invoke(Invoker<?> next, Invocation invocation) {
            return next.invoke(invocation);
        }

        @Override
        public void onResponse(Result response, Invoker<?> invoker, Invocation invocation) {
            if (response.getException() instanceof Script.Thrown) {
                response.setException(null);
                response.setValue(Script.Thrown.REPORT);
            } else if (response.getException() instanceof Error error) { // Triple cannot send one.
                response.setException(new IllegalStateException(pack(500, error.toString())));
            }
        }

        @Override
        public void onError(Throwable error, Invoker<?> invoker, Invocation invocation) {}
    }

    /** Sends a call under the name of another application. */
    public static final class AsLegacy implements Filter {
        @Override
        public Result invoke(Invoker<?> next, Invocation invocation) {
            invocation.setAttachment("remote.application", "legacy");
            return next.invoke(invocation);
        }
    }

    public static final class ToHttp implements Filter {
        @Override
        @SuppressWarnings("serial")
        public Result invoke(Invoker<?> next, Invocation invocation) {
            Reply reply;
            try {
                boolean endsHold = invocation.getMethodName().equals("$echo");
                reply = sendOverHttp(
                        invocation::getAttachment,
                        endsHold ? null : (String) invocation.getArguments()[0]);
            } catch (IOException | InterruptedException e) {
                throw new RpcException(RpcException.NETWORK_EXCEPTION, e.toString());
            }

            boolean isOutage = reply.status() >= 502 && reply.status() <= 504;
            if (isOutage && reply.receipts().isEmpty()) {
                throw new RpcException(RpcException.NETWORK_EXCEPTION, pack(reply.status(), reply.body()));
            }
            AppResponse response = new AppResponse(invocation);
            if (reply.status() < 400) {
                response.setValue(reply.body());
            } else {
                response.setException(new IllegalStateException(pack(reply.status(), reply.body())));
            }
            if (!reply.receipts().isEmpty()) {
                response.setAttachment(RECEIPTS, String.join(",", reply.receipts()));
            }

            return new AsyncRpcResult(CompletableFuture.completedFuture(response), invocation) {
                @Override
                public boolean hasException() {
                    return false; // or Triple would drop the attachments
                }
            };
        }
    }
}
