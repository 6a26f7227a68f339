package io.github.concordattx.http;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatIllegalArgumentException;

import io.github.concordattx.Fixtures;
import java.io.IOException;
import java.net.URI;
import java.net.URISyntaxException;
import java.util.List;
import org.junit.jupiter.api.Test;

class DestinationsTest {
    private static List<String> vectors(String name) throws IOException {
        List<String> vectors =
                Fixtures.strings(Fixtures.shared("destinations.json").at("/" + name));
        assertThat(vectors).isNotEmpty();
        return vectors;
    }

    private static boolean allows(Destinations destinations, String url) {
        try {
            return destinations.allows(new URI(url));
        } catch (URISyntaxException _) {
            return false;
        }
    }

    @Test
    void privateHostsAreTheSameAsInAllLibraries() throws IOException {
        for (String name : List.of("private", "zones")) {
            assertThat(vectors(name)).allMatch(url -> allows(new Destinations(), url));
        }
        for (String name : List.of("other", "ambiguous", "named")) {
            assertThat(vectors(name)).noneMatch(url -> allows(new Destinations(), url));
        }
    }

    @Test
    void namedHostsAreTheSameAsInAllLibraries() throws IOException {
        Destinations destinations = new Destinations(vectors("destinations").toArray(String[]::new));
        assertThat(vectors("named")).allMatch(url -> allows(destinations, url));
        assertThat(vectors("private"))
                .allMatch(url -> allows(destinations, url))
                .noneMatch(url -> destinations.includes(URI.create(url)));
        assertThat(vectors("unnamed")).noneMatch(url -> allows(destinations, url));
    }

    @Test
    void aMalformedEntryIsRejectedWithoutBeingPrinted() throws IOException {
        for (String entry : vectors("malformed")) {
            assertThatIllegalArgumentException()
                    .isThrownBy(() -> new Destinations("payments", entry))
                    .withMessageEndingWith("correct entry 2")
                    .withMessageNotContaining("secret");
        }
    }
}
