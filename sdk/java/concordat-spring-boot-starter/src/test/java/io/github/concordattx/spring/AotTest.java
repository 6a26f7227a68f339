package io.github.concordattx.spring;

import static org.assertj.core.api.Assertions.assertThat;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.boot.test.util.TestPropertyValues;
import org.springframework.context.annotation.AnnotatedBeanDefinitionReader;
import org.springframework.context.annotation.Configuration;
import org.springframework.context.aot.AbstractAotProcessor.Settings;
import org.springframework.context.aot.ContextAotProcessor;
import org.springframework.context.support.GenericApplicationContext;
import org.springframework.web.context.support.GenericWebApplicationContext;

/** Tests Spring's ahead-of-time processing, which runs during a build, without a cluster or credentials. */
class AotTest {
    @Configuration(proxyBeanMethods = false)
    @EnableAutoConfiguration
    static class Application {}

    @ParameterizedTest
    @ValueSource(strings = {"concordat.service.incoming=ignore", "concordat.service.incoming=require"})
    void generatesCodeForCallersAndServices(String property, @TempDir Path output) throws IOException {
        Settings settings = Settings.builder()
                .sourceOutput(output.resolve("sources"))
                .resourceOutput(output.resolve("resources"))
                .classOutput(output.resolve("classes"))
                .groupId("test")
                .artifactId("test")
                .build();

        new ContextAotProcessor(Application.class, settings) {
            @Override
            protected GenericApplicationContext prepareApplicationContext(Class<?> application) {
                var context = new GenericWebApplicationContext();
                TestPropertyValues.of(property).applyTo(context);
                new AnnotatedBeanDefinitionReader(context).register(application);
                return context;
            }
        }.process();

        StringBuilder code = new StringBuilder();
        try (var paths = Files.walk(settings.getSourceOutput())) {
            for (Path file : paths.filter(Files::isRegularFile).toList()) {
                code.append(Files.readString(file));
            }
        }
        assertThat(code).contains("concordatRestClientCustomizer", "concordatFeignCapability");
    }
}
