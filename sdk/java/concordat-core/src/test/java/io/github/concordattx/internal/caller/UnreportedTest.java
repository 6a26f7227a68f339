package io.github.concordattx.internal.caller;

import static org.assertj.core.api.Assertions.assertThat;

import io.github.concordattx.Fixtures;
import io.github.concordattx.internal.support.Json;
import java.io.IOException;
import java.util.List;
import java.util.Map;
import java.util.stream.Stream;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.MethodSource;

class UnreportedTest {
    static Stream<Json> cases() throws IOException {
        return Fixtures.shared("reports.json").at("/counts").elements();
    }

    @ParameterizedTest
    @MethodSource("cases")
    void countsAreBoundedAndTakenOnce(Json c) {
        Unreported unreported = new Unreported();
        String field = c.at("/field").text();
        Unreported.Counts counts = field.equals("rejections") ? unreported.rejections : unreported.successes;
        c.at("/add").elements().forEach(entry -> counts.add(entry.at("/name").text(), number(entry.at("/count"))));
        for (int i = 0; i < number(c.at("/further")); i++) {
            counts.add("name" + i, 1);
        }

        List<Object> got = List.copyOf((List<?>) unreported.take().get(field));
        assertThat(got).hasSize((int) number(c.at("/entries")));
        ((Map<?, ?>) c.at("/want").value())
                .forEach((name, count) ->
                        assertThat(got).contains(Map.of("name", name, "count", number(new Json(count)))));
        assertThat(unreported.take()).isEmpty();
    }

    private static long number(Json json) {
        return Long.parseLong(json.toString());
    }
}
