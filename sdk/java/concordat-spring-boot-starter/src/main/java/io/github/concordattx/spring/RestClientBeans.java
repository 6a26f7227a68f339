package io.github.concordattx.spring;

import io.github.concordattx.Concordat;
import io.github.concordattx.spring.ConcordatInterceptor.BeginCall;
import io.github.concordattx.spring.internal.support.BeanProxies;
import io.github.concordattx.spring.internal.support.Destinations;
import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.net.URI;
import java.util.ArrayList;
import java.util.List;
import org.springframework.aop.support.AopUtils;
import org.springframework.http.HttpMethod;
import org.springframework.http.client.ClientHttpRequestExecution;
import org.springframework.http.client.ClientHttpRequestFactory;
import org.springframework.http.client.ClientHttpRequestInitializer;
import org.springframework.http.client.ClientHttpRequestInterceptor;
import org.springframework.http.client.InterceptingClientHttpRequestFactory;
import org.springframework.http.client.SimpleClientHttpRequestFactory;
import org.springframework.util.Assert;
import org.springframework.util.ClassUtils;
import org.springframework.web.client.RestClient;
import org.springframework.web.client.RestTemplate;

/**
 * Makes {@code RestTemplate}, {@code RestClient} and {@code RestClient.Builder} beans propagate transactions. Any
 * interceptor makes a client buffer request bodies, so {@link ConcordatInterceptor} is applied only to calls inside a
 * run.
 *
 * <p>To propagate transactions, a client needs two components. The request initializer {@code BeginCall} marks each
 * request that is created in a run, and the interceptor then signs the request and collects the receipts. Clients from
 * Spring Boot's builders already have both. This class adds them to clients that the application built itself.
 */
@SuppressWarnings({"deprecation", "removal"})
final class RestClientBeans implements HttpClientPostProcessor.Adapter {
    /**
     * Marks a client that stays out of transactions. The marker is a no-op initializer because, unlike a bean name, an
     * initializer is inherited by clients derived with {@code mutate()}.
     */
    private static final ClientHttpRequestInitializer EXCLUDED = request -> {};
    /** Marks a client that this class has adapted, to distinguish it from one built by Spring Boot. */
    private static final ClientHttpRequestInitializer OWN_FACTORY = request -> {};

    /** Spring Cloud's load-balancing interceptor type, or null if it is not on the class path. */
    private static final Class<?> BALANCER = HttpClientConfiguration.typeOrNull(
            "org.springframework.cloud.client.loadbalancer.BlockingLoadBalancerInterceptor");

    private final Destinations destinations;

    RestClientBeans(Destinations destinations) {
        this.destinations = destinations;
    }

    @Override
    public Object adapt(Object bean) {
        // The null checks skip mocks, whose getters return null.
        if (bean instanceof RestTemplate template && template.getRequestFactory() != null) {
            adapt(template);
        } else if (bean instanceof RestClient client && client.mutate() != null) {
            return adapt(client);
        } else if (bean instanceof RestClient.Builder builder && builder.clone() != null) {
            return beginsCalls(initializers(builder)) ? builder : adapt(builder);
        } else if (BALANCER != null && BALANCER.isInstance(bean)) {
            return adaptBalancer((ClientHttpRequestInterceptor) bean);
        }
        return bean;
    }

    /**
     * Proxies the load balancer so that it chooses a replica again whenever a call is resent. Only one replica has the
     * run's hold, and the library resends the call until it reaches that replica.
     *
     * <p>The proxy forwards every method of the interceptor interface to the adapted balancer. Forwarding only
     * {@code intercept} is not enough: Spring 7 chains interceptors through default methods, which would call
     * {@code intercept} directly on the original balancer.
     */
    private static Object adaptBalancer(ClientHttpRequestInterceptor balancer) {
        ClientHttpRequestInterceptor adapted =
                (request, body, rest) -> ConcordatInterceptor.balance(balancer, request, body, rest);

        return BeanProxies.intercept(balancer, call -> {
            Method method = ClassUtils.getMethodIfAvailable(
                    ClientHttpRequestInterceptor.class,
                    call.getMethod().getName(),
                    call.getMethod().getParameterTypes());
            return method != null
                    ? AopUtils.invokeJoinpointUsingReflection(adapted, method, call.getArguments())
                    : call.proceed();
        });
    }

    @Override
    public Object exclude(Object bean) {
        if (bean instanceof RestTemplate template) {
            markExcluded(template.getClientHttpRequestInitializers());
            template.getInterceptors().removeIf(ConcordatInterceptor.class::isInstance);
            return template;
        }
        if (bean instanceof RestClient client) {
            return exclude(client.mutate()).build();
        }
        return bean instanceof RestClient.Builder builder ? exclude(builder) : null;
    }

    private static RestClient.Builder exclude(RestClient.Builder builder) {
        if (hasInterceptor(builder)) { // Avoid creating an empty interceptor list, which would turn on buffering.
            builder.requestInterceptors(interceptors -> interceptors.removeIf(ConcordatInterceptor.class::isInstance));
        }
        return builder.requestInitializers(RestClientBeans::markExcluded);
    }

    private static void markExcluded(List<ClientHttpRequestInitializer> initializers) {
        initializers.removeIf(BeginCall.class::isInstance);
        initializers.add(EXCLUDED);
    }

    /** Returns false if the client is excluded, or if Spring Boot built it and it already has the interceptor. */
    private static boolean needsInterceptor(List<ClientHttpRequestInitializer> initializers) {
        boolean isFromBoot = beginsCalls(initializers) && !initializers.contains(OWN_FACTORY);
        return !isFromBoot && !initializers.contains(EXCLUDED);
    }

    private static boolean beginsCalls(List<ClientHttpRequestInitializer> initializers) {
        return initializers.stream().anyMatch(BeginCall.class::isInstance);
    }

    private void markOwnFactory(List<ClientHttpRequestInitializer> initializers) {
        if (!initializers.contains(OWN_FACTORY)) {
            initializers.addAll(List.of(new BeginCall(destinations), OWN_FACTORY));
        }
    }

    /**
     * Installs the interceptor in the request factory, where it runs after all other interceptors, including any that
     * Spring Cloud adds later. It must run last because it may resend requests.
     */
    private void adapt(RestTemplate template) {
        List<ClientHttpRequestInterceptor> others = new ArrayList<>(template.getInterceptors());

        // A factory that follows redirects would hide the receipts in a redirect response. Applications must disable
        // redirects before adding ConcordatInterceptor, so if the interceptor is present, assume that they are off.
        boolean redirectsAreOff = others.removeIf(ConcordatInterceptor.class::isInstance);
        if (!redirectsAreOff && !needsInterceptor(template.getClientHttpRequestInitializers())) {
            return;
        }

        template.getInterceptors().clear(); // Otherwise getRequestFactory would return a wrapper.
        template.setRequestFactory(interceptInRun(template.getRequestFactory(), redirectsAreOff));
        template.getInterceptors().addAll(others);
        markOwnFactory(template.getClientHttpRequestInitializers());
    }

    /**
     * Returns a factory that applies the interceptor inside a run, and delegates directly to {@code factory} otherwise.
     */
    private static ClientHttpRequestFactory interceptInRun(ClientHttpRequestFactory factory, boolean redirectsAreOff) {
        ClientHttpRequestFactory inRun = intercepting(factory, redirectsAreOff);
        ClientHttpRequestFactory choice =
                (uri, method) -> (Concordat.inTransaction() ? inRun : factory).createRequest(uri, method);

        // Applications downcast the factory to set timeouts, so preserve its class with a proxy where possible.
        int modifiers = ClassUtils.getMethod(factory.getClass(), "createRequest", URI.class, HttpMethod.class)
                .getModifiers();
        if (Modifier.isFinal(modifiers) || factory instanceof BeanProxies.Intercepted) {
            return choice;
        }
        return BeanProxies.intercept(
                factory,
                "createRequest",
                call -> call.getArguments().length == 2
                        ? choice.createRequest((URI) call.getArguments()[0], (HttpMethod) call.getArguments()[1])
                        : call.proceed());
    }

    /** Returns a factory that applies the interceptor, and keeps {@code factory} from following redirects. */
    private static ClientHttpRequestFactory intercepting(ClientHttpRequestFactory factory, boolean redirectsAreOff) {
        // Only for the plain factory is it certain whether the application expects a service's redirect to be followed.
        boolean isPlain = factory.getClass() == SimpleClientHttpRequestFactory.class;
        ConcordatInterceptor join = new ConcordatInterceptor(!redirectsAreOff && !isPlain);
        ClientHttpRequestExecution withoutRedirects = (signed, body) ->
                ConcordatInterceptor.send(Redirects.turnedOff(factory, RestTransport.of(signed)), signed, body);

        // Check each request, because an excluded client may share this factory.
        ConcordatInterceptor.Joining ifTakesPart = (request, body, execution) -> ConcordatInterceptor.takesPart(request)
                ? join.intercept(request, body, redirectsAreOff && !isPlain ? execution : withoutRedirects)
                : execution.execute(request, body);
        return new InterceptingClientHttpRequestFactory(factory, List.of(ifTakesPart));
    }

    /**
     * Builds a copy of the client with the interceptor, for use inside runs. A copy is needed because the request
     * factory of a {@code RestClient}, unlike that of a {@code RestTemplate}, cannot be replaced.
     */
    private RestClient adapt(RestClient client) {
        if (client instanceof BeanProxies.Intercepted || !needsInterceptor(initializers(client.mutate()))) {
            return client;
        }

        RestClient.Builder builder = client.mutate().requestInitializers(this::markOwnFactory);
        RestClient outsideRun = builder.build();

        // If the application has added the interceptor itself, the same client works inside and outside runs.
        if (hasInterceptor(builder)) {
            return outsideRun;
        }

        var factory = (ClientHttpRequestFactory) Redirects.field(outsideRun, "clientRequestFactory");
        Assert.state(
                factory != null,
                "cannot find the request factory of a RestClient bean. Build the client with Spring Boot's"
                        + " RestClient.Builder [unsupported-framework]");
        RestClient inRun =
                builder.clone().requestFactory(intercepting(factory, false)).build();
        return BeanProxies.interceptAll(outsideRun, RestClient.class, call -> {
            if (call.getMethod().getName().equals("mutate")) {
                return adapt(outsideRun.mutate());
            }
            return Concordat.inTransaction()
                    ? AopUtils.invokeJoinpointUsingReflection(inRun, call.getMethod(), call.getArguments())
                    : call.proceed();
        });
    }

    private RestClient.Builder adapt(RestClient.Builder builder) {
        return BeanProxies.afterBuild(builder, RestClient.Builder.class, client -> adapt((RestClient) client));
    }

    /** Returns a builder's initializers. The builder has no getter, so they are read through a clone's callback. */
    private static List<ClientHttpRequestInitializer> initializers(RestClient.Builder builder) {
        List<ClientHttpRequestInitializer> initializers = new ArrayList<>();
        builder.clone().requestInitializers(initializers::addAll);
        return initializers;
    }

    private static boolean hasInterceptor(RestClient.Builder builder) {
        List<ClientHttpRequestInterceptor> interceptors = new ArrayList<>();
        builder.clone().requestInterceptors(interceptors::addAll);
        return interceptors.stream().anyMatch(ConcordatInterceptor.class::isInstance);
    }
}
