package io.github.concordattx.spring;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.springframework.test.web.servlet.request.MockMvcRequestBuilders.post;

import io.github.concordattx.ConcordatException;
import org.junit.jupiter.api.Test;
import org.springframework.boot.autoconfigure.AutoConfigurations;
import org.springframework.boot.test.context.runner.WebApplicationContextRunner;
import org.springframework.http.ResponseEntity;
import org.springframework.test.web.servlet.setup.MockMvcBuilders;
import org.springframework.web.bind.annotation.ControllerAdvice;
import org.springframework.web.bind.annotation.ExceptionHandler;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.context.WebApplicationContext;
import org.springframework.web.servlet.config.annotation.EnableWebMvc;

class OverloadTest {
    private final WebApplicationContextRunner runner = new WebApplicationContextRunner()
            .withConfiguration(AutoConfigurations.of(ConcordatAutoConfiguration.class))
            .withUserConfiguration(Shop.class);

    @EnableWebMvc
    @RestController
    static class Shop {
        @PostMapping("/overloaded")
        void overloaded() {
            throw new ConcordatException.Overloaded(null, "rejected");
        }

        @PostMapping("/broken")
        void broken() {
            throw new IllegalStateException("broken");
        }
    }

    @ControllerAdvice
    static class OwnMapping {
        @ExceptionHandler(RuntimeException.class)
        ResponseEntity<Void> tooMany() {
            return ResponseEntity.status(429).build();
        }
    }

    @Test
    void onlyARejectionIsAnsweredWith503() {
        runner.run(context -> {
            assertThat(status(context, "/overloaded")).isEqualTo(503);
            assertThatThrownBy(() -> status(context, "/broken")).hasRootCauseMessage("broken");
        });
    }

    @Test
    void theApplicationsOwnMappingWins() {
        runner.withUserConfiguration(OwnMapping.class)
                .run(context -> assertThat(status(context, "/overloaded")).isEqualTo(429));
    }

    private static int status(WebApplicationContext context, String path) throws Exception {
        return MockMvcBuilders.webAppContextSetup(context)
                .build()
                .perform(post(path))
                .andReturn()
                .getResponse()
                .getStatus();
    }
}
