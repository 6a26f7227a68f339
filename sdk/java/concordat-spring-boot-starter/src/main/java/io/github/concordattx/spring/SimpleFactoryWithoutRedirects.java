package io.github.concordattx.spring;

import java.io.IOException;
import java.net.HttpURLConnection;
import org.springframework.http.HttpMethod;
import org.springframework.http.client.ClientHttpRequestExecution;
import org.springframework.http.client.ClientHttpRequestFactory;
import org.springframework.http.client.SimpleClientHttpRequestFactory;
import org.springframework.util.ReflectionUtils;

/**
 * A copy of the request factory of {@code new RestTemplate()} that follows no redirects. The original follows those of a
 * GET, and would send the signed header to any host that they name.
 */
final class SimpleFactoryWithoutRedirects extends SimpleClientHttpRequestFactory {
    private SimpleFactoryWithoutRedirects() {}

    /** Returns false for a subclass, whose own behavior a copy would lack. */
    static boolean canReplace(ClientHttpRequestFactory factory) {
        return factory.getClass() == SimpleClientHttpRequestFactory.class;
    }

    /** Returns an execution that sends a signed request, and lets the library follow the redirects of a GET. */
    static ClientHttpRequestExecution inPlaceOf(ClientHttpRequestFactory original) {
        return (signed, body) -> {
            // The factory has no getters, and the application may change its timeouts at any time.
            SimpleFactoryWithoutRedirects copy = new SimpleFactoryWithoutRedirects();
            ReflectionUtils.shallowCopyFieldState(original, copy);

            RestTransport.of(signed).wantsRedirects = signed.getMethod().equals(HttpMethod.GET);
            return ConcordatInterceptor.send(copy, signed, body);
        };
    }

    @Override
    protected void prepareConnection(HttpURLConnection connection, String method) throws IOException {
        super.prepareConnection(connection, method);
        connection.setInstanceFollowRedirects(false);
    }
}
