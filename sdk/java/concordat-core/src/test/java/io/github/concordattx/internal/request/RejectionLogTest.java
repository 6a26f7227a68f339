package io.github.concordattx.internal.request;

import static org.assertj.core.api.Assertions.assertThat;

import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.atomic.AtomicLong;
import org.junit.jupiter.api.Test;

class RejectionLogTest {
    @Test
    void isBounded() {
        List<String> lines = new ArrayList<>();
        AtomicLong now = new AtomicLong();
        RejectionLog log = new RejectionLog(now::get, lines::add);

        for (int minute = 1; minute <= 2; minute++) {
            for (int i = 0; i < 100; i++) {
                log.add("POST", "/orders/" + i / 2 + "\n" + "x".repeat(10_000));
            }
            assertThat(lines).hasSize(10 * minute).allMatch(line -> !line.contains("\n") && line.length() < 1000);
            assertThat(lines)
                    .filteredOn(line -> line.contains("POST /orders/0"))
                    .hasSize(minute);
            now.addAndGet(60_000);
        }
    }
}
