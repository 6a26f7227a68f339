package io.github.concordattx.spring.internal.support;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import java.net.URI;
import java.util.List;
import org.junit.jupiter.api.Test;

class DestinationsTest {
    private final Destinations destinations = new Destinations(List.of(
            "Payments",
            "seat_map:8080",
            "*.shop.test",
            "https://user:secret@miles.test/api",
            "[::1]:7501",
            "com.example.Orders",
            "com.example.stock.*"));

    @Test
    void aHostMustMatchInFull() {
        assertThat(List.of(
                        "http://payments/charges",
                        "https://user@PAYMENTS:8443",
                        "lb://payments",
                        "http://seat_map:8080/",
                        "http://a.b.shop.test:1",
                        "https://miles.test/other",
                        "https://miles.test:443",
                        "http://[::1]:7501/"))
                .allMatch(url -> destinations.includes(URI.create(url)));
        assertThat(List.of(
                        "http://payments.other.test",
                        "http://payments@other.test",
                        "http://other.test/payments",
                        "http://seat_map",
                        "http://shop.test",
                        "http://workshop.test",
                        "http://a.shop.test.other.test",
                        "http://miles.test",
                        "http://com.example.stock.test",
                        "/payments"))
                .noneMatch(url -> destinations.includes(URI.create(url)));
    }

    @Test
    void anInterfaceMatchesByNameOrPackage() {
        assertThat(List.of("com.example.Orders", "com.example.stock.api.Items"))
                .allMatch(destinations::includesInterface);
        assertThat(List.of("com.example.OrdersOfOthers", "com.example.stockist.Items", ""))
                .noneMatch(destinations::includesInterface);
    }

    @Test
    void aMalformedEntryIsRejectedWithoutBeingPrinted() {
        for (String entry :
                List.of("", "*", "pay*", "*shop.test", "10.0.0.0/8", "${missing}", "user:secret@payments")) {
            assertThatThrownBy(() -> new Destinations(List.of("payments", entry)))
                    .hasMessageEndingWith("correct entry 2")
                    .hasMessageNotContaining("secret");
        }
    }
}
