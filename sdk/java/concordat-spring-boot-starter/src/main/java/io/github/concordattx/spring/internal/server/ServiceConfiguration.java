package io.github.concordattx.spring.internal.server;

import io.github.concordattx.Service;
import io.github.concordattx.Tracing;
import io.github.concordattx.spring.internal.support.ConcordatProperties;
import io.github.concordattx.spring.internal.support.TestModeConfiguration;
import java.util.function.Consumer;
import org.springframework.beans.factory.ListableBeanFactory;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.boot.autoconfigure.condition.ConditionalOnMissingBean;
import org.springframework.context.SmartLifecycle;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.context.annotation.Import;
import org.springframework.context.annotation.Lazy;
import org.springframework.context.support.DefaultLifecycleProcessor;
import org.springframework.core.SpringProperties;
import org.springframework.core.env.Environment;
import org.springframework.util.StringUtils;

/** Creates the application's single {@link Service}, which the servlet container, Dubbo and gRPC share. */
@Configuration(proxyBeanMethods = false)
@Import(RpcConfiguration.class)
public final class ServiceConfiguration {
    private static final int MAX_NAME = 64;

    /** This bean is lazy, so that a process that serves no requests, such as a migration, needs no signing key. */
    @Bean
    @Lazy
    @ConditionalOnMissingBean
    Service concordatService(
            ConcordatProperties properties, Environment environment, Tracing tracing, ListableBeanFactory beans) {
        ConcordatProperties.Service options = properties.service();
        Service.Builder service = Service.builder()
                .signingKeys(properties.keys())
                .requireKey(properties.acceptsTransactions() && !isTrainingRun())
                .testMode(TestModeConfiguration.isOn(beans))
                .readWaits(options.readWaits())
                .tracing(tracing)
                .name(StringUtils.hasText(options.name()) ? options.name() : applicationName(environment))
                .threads(options.threads() != null ? options.threads() : ServerThreads.count(environment));
        if (options.maxHolds() != null) {
            service.maxHolds(options.maxHolds());
        }
        return service.build();
    }

    /** Detects a build-time training run, which creates the beans to populate a class archive and then exits. */
    private static boolean isTrainingRun() {
        return "onRefresh".equalsIgnoreCase(SpringProperties.getProperty(DefaultLifecycleProcessor.EXIT_PROPERTY_NAME));
    }

    /** Derives a service name from the Spring application name, sanitizing it so that startup does not fail. */
    public static String applicationName(Environment environment) {
        String name = environment.getProperty("spring.application.name", "").replaceAll("[^A-Za-z0-9._-]", "-");
        return name.isEmpty() ? null : name.substring(0, Math.min(name.length(), MAX_NAME));
    }

    /**
     * Waits for the open holds to end before the web server stops, because callers must still be able to reach them.
     */
    @Bean
    SmartLifecycle concordatDrain(ConfigurableListableBeanFactory beans, ConcordatProperties properties) {
        return new AtStop(
                SmartLifecycle.DEFAULT_PHASE,
                () -> ifCreated(
                        beans, service -> service.drain(properties.service().drainTimeout())));
    }

    /** Waits for after-commit callbacks once the web server has stopped, but before executors and pools shut down. */
    @Bean
    SmartLifecycle concordatStop(ConfigurableListableBeanFactory beans) {
        return new AtStop(SmartLifecycle.DEFAULT_PHASE - 4096, () -> ifCreated(beans, Service::stop));
    }

    static void ifCreated(ConfigurableListableBeanFactory beans, Consumer<Service> action) {
        for (String name : beans.getBeanNamesForType(Service.class, false, false)) {
            if (beans.getSingleton(name) instanceof Service service) {
                action.accept(service);
            }
        }
    }

    private static final class AtStop implements SmartLifecycle {
        private final int phase;
        private final Runnable action;
        private volatile boolean running;

        AtStop(int phase, Runnable action) {
            this.phase = phase;
            this.action = action;
        }

        @Override
        public int getPhase() {
            return phase;
        }

        @Override
        public void start() {
            running = true;
        }

        @Override
        public void stop() {
            action.run();
            running = false;
        }

        @Override
        public boolean isRunning() {
            return running;
        }
    }
}
