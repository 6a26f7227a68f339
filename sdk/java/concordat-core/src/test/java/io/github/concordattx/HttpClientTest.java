package io.github.concordattx;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import io.github.concordattx.http.ConcordatHttpClient;
import java.io.IOException;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse.BodyHandlers;
import java.time.Duration;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

class HttpClientTest {
    private final HttpClient original =
            HttpClient.newBuilder().followRedirects(HttpClient.Redirect.NORMAL).build();
    private final ConcordatHttpClient wrapper = new ConcordatHttpClient(original);

    @ParameterizedTest
    @ValueSource(strings = {"shutdown", "shutdownNow", "close"})
    void stoppingTheWrapperStopsTheClient(String method) throws Exception {
        assertThat(wrapper.awaitTermination(Duration.ZERO)).isFalse();
        HttpClient.class.getMethod(method).invoke(wrapper);

        assertThat(wrapper.awaitTermination(Duration.ofMinutes(1))).isTrue();
        assertThat(wrapper.isTerminated()).isTrue();
        assertThat(original.isTerminated()).isTrue();

        HttpRequest request =
                HttpRequest.newBuilder(URI.create("http://127.0.0.1:1/")).build();
        IncomingRequest handler = Fixtures.incoming();
        handler.run(() -> assertThatThrownBy(() -> wrapper.send(request, BodyHandlers.discarding()))
                .isExactlyInstanceOf(IOException.class));
        Fixtures.requestOf(handler).close();
    }
}
