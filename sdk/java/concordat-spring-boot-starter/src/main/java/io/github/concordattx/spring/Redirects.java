package io.github.concordattx.spring;

import io.github.concordattx.http.SpareClients;
import java.lang.reflect.Field;
import java.net.HttpURLConnection;
import java.net.http.HttpClient;
import java.util.Collections;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.WeakHashMap;
import org.apache.hc.client5.http.classic.methods.HttpUriRequestBase;
import org.apache.hc.client5.http.config.Configurable;
import org.apache.hc.client5.http.config.RequestConfig;
import org.apache.hc.client5.http.protocol.HttpClientContext;
import org.apache.hc.core5.http.protocol.HttpContext;
import org.springframework.http.client.ClientHttpRequest;
import org.springframework.http.client.ClientHttpRequestFactory;
import org.springframework.util.ReflectionUtils;

/**
 * Turns off the redirects of one signed request, in a client whose request factory or connector Spring Boot has not
 * built. A client that followed a redirect itself would send the signed header to whichever host the redirect names.
 *
 * <p>Spring exposes neither a client's request factory nor its redirect setting, so this class reads private fields.
 * Whatever it does not recognize is {@link Result#UNKNOWN}, and must not be sent.
 */
final class Redirects {
    enum Result {
        /** The client would not have followed a redirect. */
        WERE_OFF,
        /** The client would have followed a redirect, so the library must do that in its place. */
        TURNED_OFF,
        /** The client may follow a redirect. */
        UNKNOWN;

        static Result of(boolean wereOn) {
            return wereOn ? TURNED_OFF : WERE_OFF;
        }
    }

    private static final String BLOCKING = "org.springframework.http.client.";
    private static final String REACTIVE = BLOCKING + "reactive.";

    private static final String SIMPLE = BLOCKING + "SimpleClientHttpRequest";
    private static final String JDK = BLOCKING + "JdkClientHttpRequest";
    private static final String APACHE = BLOCKING + "HttpComponentsClientHttpRequest";
    private static final String JETTY = BLOCKING + "JettyClientHttpRequest";
    private static final String REACTOR = BLOCKING + "ReactorClientHttpRequest";
    private static final String INTERCEPTING = BLOCKING + "InterceptingClientHttpRequest";
    private static final Set<String> DIRECT = Set.of(SIMPLE, JDK, APACHE, JETTY, REACTOR);

    /** A copy without redirects for each of the JDK's clients, for as long as the original is in use. */
    private static final Map<HttpClient, HttpClient> TWINS = Collections.synchronizedMap(new WeakHashMap<>());

    private Redirects() {}

    /** Returns whether the request is sure to reach an HTTP client without passing the library's interceptor. */
    static boolean bypassesLibrary(ClientHttpRequest request) {
        if (!request.getClass().getName().equals(INTERCEPTING)) {
            return DIRECT.contains(request.getClass().getName());
        }

        // Each of those requests comes from a factory with the same name.
        String factory = field(request, "requestFactory").getClass().getName();
        return DIRECT.stream().anyMatch(name -> factory.equals(name + "Factory"))
                && ((List<?>) field(request, "interceptors"))
                        .stream()
                                .noneMatch(each -> each instanceof ConcordatInterceptor
                                        || each instanceof ConcordatInterceptor.Joining);
    }

    /** Returns a factory whose requests follow no redirects, and which reports to the transport what it has found. */
    static ClientHttpRequestFactory turnedOff(ClientHttpRequestFactory factory, RestTransport transport) {
        return (uri, method) -> {
            ClientHttpRequest request = factory.createRequest(uri, method);
            transport.noteRedirects(turnOff(request, transport));
            return request;
        };
    }

    private static Result turnOff(Object request, RestTransport transport) {
        if (request instanceof OutsideHttpRequest outside) {
            return turnOff(outside.getRequest(), transport);
        }

        return switch (request.getClass().getName()) {
            case SIMPLE -> {
                HttpURLConnection connection = (HttpURLConnection) field(request, "connection");
                boolean wereOn = connection.getInstanceFollowRedirects();
                connection.setInstanceFollowRedirects(false);
                yield Result.of(wereOn);
            }
            case JDK -> turnOffInJdk(request);
            case APACHE ->
                Apache.turnOff(
                        field(request, "httpClient"), field(request, "httpRequest"), field(request, "httpContext"));
            case JETTY -> Jetty.turnOff(field(request, "request"));
            case REACTOR -> Reactor.turnOff(request);
            case BLOCKING + "BufferingClientHttpRequestWrapper" -> turnOff(field(request, "request"), transport);
            case INTERCEPTING -> { // It creates the real request later.
                var factory = (ClientHttpRequestFactory) field(request, "requestFactory");
                setField(request, "requestFactory", turnedOff(factory, transport));
                yield Result.WERE_OFF;
            }
            default -> ofOther(request);
        };
    }

    /**
     * Handles a request of a {@code WebClient}.
     *
     * @param connector the client's connector, or null if it is Spring's default
     */
    static Result turnOffReactive(Object request, Object connector) {
        return switch (request.getClass().getName()) {
            case REACTIVE + "JdkClientHttpRequest" ->
                connector == null || (field(connector, "httpClient") instanceof HttpClient client && !follows(client))
                        ? Result.WERE_OFF
                        : Result.UNKNOWN;
            case REACTIVE + "HttpComponentsClientHttpRequest" ->
                Apache.turnOff(connector == null ? null : field(connector, "client"), null, field(request, "context"));
            case REACTIVE + "JettyClientHttpRequest" -> Jetty.turnOff(field(request, "jettyRequest"));
            case REACTIVE + "ReactorClientHttpRequest" -> Reactor.inspect(field(request, "request"));
            default -> ofOther(request);
        };
    }

    private static Result ofOther(Object request) {
        for (Class<?> type = request.getClass(); type != null; type = type.getSuperclass()) {
            if (type.getName().startsWith("org.springframework.mock.")) {
                return Result.WERE_OFF;
            }
        }
        return Result.UNKNOWN;
    }

    private static boolean follows(HttpClient client) {
        return client.followRedirects() != HttpClient.Redirect.NEVER;
    }

    private static Result turnOffInJdk(Object request) {
        HttpClient client = (HttpClient) field(request, "httpClient");
        if (!follows(client)) {
            return Result.WERE_OFF;
        }
        if (!SpareClients.canCopy(client)) {
            return Result.UNKNOWN;
        }

        setField(request, "httpClient", TWINS.computeIfAbsent(client, SpareClients::copyWithoutRedirects));
        return Result.TURNED_OFF;
    }

    // Each HTTP client has a class of its own, because it may be absent from the class path.

    private static final class Apache {
        static Result turnOff(Object client, Object request, Object httpContext) {
            HttpClientContext context = HttpClientContext.castOrCreate((HttpContext) httpContext);

            // The first configuration that exists applies as a whole, including its timeouts.
            RequestConfig config = configOf(request);
            config = config != null ? config : context.getRequestConfig();
            config = config != null ? config : Objects.requireNonNullElse(configOf(client), RequestConfig.DEFAULT);

            RequestConfig off =
                    RequestConfig.copy(config).setRedirectsEnabled(false).build();
            context.setRequestConfig(off);
            if (request instanceof HttpUriRequestBase configurable) {
                configurable.setConfig(off);
            } else if (configOf(request) != null) {
                return Result.UNKNOWN;
            }
            return Result.of(config.isRedirectsEnabled());
        }

        private static RequestConfig configOf(Object owner) {
            return owner instanceof Configurable configurable ? configurable.getConfig() : null;
        }
    }

    private static final class Jetty {
        static Result turnOff(Object jettyRequest) {
            var request = (org.eclipse.jetty.client.Request) jettyRequest;
            boolean wereOn = request.isFollowRedirects();
            request.followRedirects(false);
            return Result.of(wereOn);
        }
    }

    private static final class Reactor {
        static Result turnOff(Object request) {
            var client = (reactor.netty.http.client.HttpClient) field(request, "httpClient");
            boolean wereOn = client.configuration().followRedirectPredicate() != null;
            if (wereOn) {
                setField(request, "httpClient", client.followRedirect(false));
            }
            return Result.of(wereOn);
        }

        /** A reactive request already has its connection, and with it its setting. */
        static Result inspect(Object request) {
            return ((reactor.netty.http.client.HttpClientRequest) request).isFollowRedirect()
                    ? Result.UNKNOWN
                    : Result.WERE_OFF;
        }
    }

    /** Returns the value of a private field, or null if there is no such field. */
    static Object field(Object owner, String name) {
        Field field = find(owner, name);
        return field == null ? null : ReflectionUtils.getField(field, owner);
    }

    private static void setField(Object owner, String name, Object value) {
        ReflectionUtils.setField(find(owner, name), owner, value);
    }

    private static Field find(Object owner, String name) {
        Field field = ReflectionUtils.findField(owner.getClass(), name);
        if (field != null) {
            ReflectionUtils.makeAccessible(field);
        }
        return field;
    }
}
