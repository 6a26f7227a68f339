package io.github.concordattx.spring;

import io.github.concordattx.spring.WebClientTransport.RedirectPolicy;
import io.github.concordattx.spring.internal.support.BeanProxies;
import io.github.concordattx.spring.internal.support.Destinations;
import java.util.ArrayList;
import java.util.List;
import java.util.Objects;
import org.springframework.web.reactive.function.client.ExchangeFilterFunction;
import org.springframework.web.reactive.function.client.WebClient;

/**
 * Adds {@link ConcordatExchangeFilter} to {@code WebClient} and {@code WebClient.Builder} beans, so that their calls
 * take part in transactions.
 */
final class WebClientBeans implements HttpClientPostProcessor.Adapter {
    /**
     * A no-op filter that marks a client as excluded from transactions. The mark is a filter because {@code mutate()}
     * copies filters, so any copy of an excluded client is excluded too.
     */
    private static final ExchangeFilterFunction EXCLUDED = (request, next) -> next.exchange(request);

    private final Destinations destinations;

    WebClientBeans(Destinations destinations) {
        this.destinations = destinations;
    }

    @Override
    public Object adapt(Object bean) {
        // The null checks skip mocks, whose methods return null.
        if (bean instanceof WebClient.Builder builder && builder.clone() != null && needsAdapting(builder)) {
            return BeanProxies.afterBuild(builder, WebClient.Builder.class, this::adapt);
        }
        if (bean instanceof WebClient client && client.mutate() != null && needsAdapting(client.mutate())) {
            WebClient.Builder builder = client.mutate();
            return builder.filters(all -> addFilter(all, connectorOf(builder))).build();
        }
        return bean;
    }

    private void addFilter(List<ExchangeFilterFunction> filters, Object connector) {
        if (filters.stream().anyMatch(ConcordatExchangeFilter.class::isInstance)) {
            filters.replaceAll(
                    filter -> filter instanceof ConcordatExchangeFilter own ? own.restrictedTo(destinations) : filter);
        } else {
            // Put the filter first, so that a load-balancing filter chooses a replica again whenever the library
            // resends a call.
            filters.addFirst(new ConcordatExchangeFilter(RedirectPolicy.MAY_FOLLOW, connector, destinations));
        }
    }

    /** Returns the builder's connector, or null for Spring's default. The builder has no getter. */
    private static Object connectorOf(WebClient.Builder builder) {
        Object exchange = Redirects.field(builder, "exchangeFunction");
        return exchange == null
                ? Redirects.field(builder, "connector")
                : Objects.requireNonNullElse(Redirects.field(exchange, "connector"), exchange);
    }

    /** Returns false if the client is excluded, or already follows {@code concordat.destinations}. */
    private static boolean needsAdapting(WebClient.Builder builder) {
        List<ExchangeFilterFunction> filters = new ArrayList<>();
        builder.clone().filters(filters::addAll);
        return filters.stream()
                .noneMatch(filter -> (filter instanceof ConcordatExchangeFilter own && own.isFromStarter())
                        || filter.equals(EXCLUDED));
    }

    @Override
    public Object exclude(Object bean) {
        if (bean instanceof WebClient client) {
            return client.mutate().filters(WebClientBeans::markExcluded).build();
        }
        return bean instanceof WebClient.Builder builder ? builder.filters(WebClientBeans::markExcluded) : null;
    }

    private static void markExcluded(List<ExchangeFilterFunction> filters) {
        filters.removeIf(ConcordatExchangeFilter.class::isInstance);
        filters.add(EXCLUDED);
    }
}
