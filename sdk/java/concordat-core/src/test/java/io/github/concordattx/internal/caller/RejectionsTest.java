package io.github.concordattx.internal.caller;

import static org.assertj.core.api.Assertions.assertThat;

import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.stream.IntStream;
import org.junit.jupiter.api.Test;

class RejectionsTest {
    @Test
    void rejectionsAreBoundedAndTakenOnce() {
        Rejections rejections = new Rejections();
        String longName = "é".repeat(100);
        rejections.add("first." + longName);
        IntStream.range(0, 1000).forEach(i -> rejections.add("name" + i));
        rejections.add("second." + longName);

        List<Object> want = new ArrayList<>();
        want.add(Map.of("name", longName, "count", 2L));
        IntStream.range(0, 14).forEach(i -> want.add(Map.of("name", "name" + i, "count", 1L)));
        want.add(Map.of("name", "(other)", "count", 986L));
        assertThat(rejections.take()).isEqualTo(Map.of("rejections", want));
        assertThat(rejections.take()).isEmpty();
    }
}
