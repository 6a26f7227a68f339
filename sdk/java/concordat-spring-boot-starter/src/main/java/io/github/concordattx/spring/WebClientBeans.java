package io.github.concordattx.spring;

import io.github.concordattx.spring.WebClientTransport.RedirectPolicy;
import io.github.concordattx.spring.internal.support.BeanProxies;
import io.github.concordattx.spring.internal.support.Destinations;
import java.util.ArrayList;
import java.util.List;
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
        if (bean instanceof WebClient.Builder builder && builder.clone() != null && needsFilter(builder)) {
            return BeanProxies.afterBuild(builder, WebClient.Builder.class, this::adapt);
        }
        if (bean instanceof WebClient client && client.mutate() != null && needsFilter(client.mutate())) {
            // Put the filter first, so that a load-balancing filter chooses a replica again whenever the library
            // resends a call.
            //
            // We cannot tell whether this client follows redirects automatically. If it does, the library would never
            // see the receipts in a redirect response. MAY_FOLLOW therefore tells services to fail the request instead
            // of redirecting it.
            return client.mutate()
                    .filters(all -> all.add(0, new ConcordatExchangeFilter(RedirectPolicy.MAY_FOLLOW, destinations)))
                    .build();
        }
        return bean;
    }

    private static boolean needsFilter(WebClient.Builder builder) {
        List<ExchangeFilterFunction> filters = new ArrayList<>();
        builder.clone().filters(filters::addAll);
        return filters.stream()
                .noneMatch(filter -> filter instanceof ConcordatExchangeFilter || filter.equals(EXCLUDED));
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
