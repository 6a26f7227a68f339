package io.github.concordattx.spring;

import static org.assertj.core.api.Assertions.assertThat;

import io.github.concordattx.Concordat;
import java.io.File;
import java.net.URL;
import java.net.URLClassLoader;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.Callable;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.context.annotation.Configuration;

/**
 * Tests that applications start without the starter's optional dependencies. Each case gets its own class path, because
 * Spring Boot's FilteredClassLoader hides classes only from conditions, not from the starter's own code.
 */
class OptionalDependenciesTest {
    @Configuration(proxyBeanMethods = false)
    @EnableAutoConfiguration
    @ConcordatTestMode
    public static class Application implements Callable<String> {
        @Override
        public String call() {
            try (var context = new AnnotationConfigApplicationContext(Application.class)) {
                return context.getBean(Concordat.class)
                        .transaction()
                        .call(() -> "committed")
                        .value();
            }
        }
    }

    /** Each value is a pattern for the names of the jars that are left out. */
    @ParameterizedTest
    @ValueSource(
            strings = {
                "spring-webflux", // Reactor stays, as with Spring Cloud LoadBalancer
                "spring-webflux|reactor|spring-webmvc|jakarta.servlet|feign|micrometer-tracing",
                "mybatis|dynamic-datasource|dubbo|grpc",
                "spring-orm|hibernate|jakarta.persistence|spring-jms|jakarta.jms|opentelemetry",
                "spring-jdbc|spring-orm|HikariCP|hibernate-|spring-boot-restclient|spring-boot-http",
                "spring-(web|jdbc|orm|tx|jms|rabbit|kafka)|spring-boot-(restclient|http)|reactor|feign|hibernate|HikariCP"
                        + "|jakarta.(servlet|persistence|jms)|micrometer-tracing|opentelemetry"
            })
    void startsWithout(String jars) throws Exception {
        String[] all = System.getProperty("java.class.path").split(File.pathSeparator, -1);
        List<URL> kept = new ArrayList<>();
        for (String entry : all) {
            Path path = Path.of(entry);
            if (!path.getFileName().toString().matches("(" + jars + ").*")) {
                kept.add(path.toUri().toURL());
            }
        }
        assertThat(kept).hasSizeLessThan(all.length);

        Thread thread = Thread.currentThread();
        ClassLoader usual = thread.getContextClassLoader();
        try (var loader = new URLClassLoader(kept.toArray(URL[]::new), ClassLoader.getPlatformClassLoader())) {
            thread.setContextClassLoader(loader);
            Object application = loader.loadClass(Application.class.getName())
                    .getConstructor()
                    .newInstance();
            assertThat(((Callable<?>) application).call()).isEqualTo("committed");
        } finally {
            thread.setContextClassLoader(usual);
        }
    }
}
