package io.github.concordattx.spring;

import static org.assertj.core.api.Assertions.assertThat;

import ch.qos.logback.classic.LoggerContext;
import io.github.concordattx.TestMode;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.ExtendWith;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;
import org.springframework.boot.WebApplicationType;
import org.springframework.boot.builder.SpringApplicationBuilder;
import org.springframework.boot.test.system.CapturedOutput;
import org.springframework.boot.test.system.OutputCaptureExtension;

/** Runs what the guide shows under "Logging". */
@ExtendWith(OutputCaptureExtension.class)
class LoggingTest {
    private static final String PATTERN = "logging.pattern.correlation=[%X{transaction}]";

    @Test
    void logLinesHaveTheId(CapturedOutput output) throws IOException {
        String source =
                Files.readString(Path.of("src/test/java/io/github/concordattx/spring/TransactionIdInLogs.java"));
        assertThat(Files.readString(Path.of("../../../docs/guides/java.md")))
                .contains(source.substring(source.indexOf("@Component")), PATTERN);

        try (var context = new SpringApplicationBuilder(TransactionIdInLogs.class)
                .web(WebApplicationType.NONE)
                .properties(PATTERN)
                .run()) {
            Logger log = LoggerFactory.getLogger("shop");
            new TestMode().client().transaction().id("order-7").run(() -> log.warn("booking"));
            log.warn("done");
            ((LoggerContext) LoggerFactory.getILoggerFactory())
                    .getTurboFilterList()
                    .remove(context.getBean(TransactionIdInLogs.class));
        }
        assertThat(output.getOut()).containsPattern("\\[order-7].*booking").containsPattern("\\[].*done");
    }
}
