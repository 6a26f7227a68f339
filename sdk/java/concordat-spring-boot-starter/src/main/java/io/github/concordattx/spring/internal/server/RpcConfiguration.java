package io.github.concordattx.spring.internal.server;

import io.github.concordattx.Route;
import io.github.concordattx.Service;
import io.github.concordattx.dubbo.ConcordatDubbo;
import io.github.concordattx.grpc.ConcordatGrpc;
import io.github.concordattx.spring.internal.support.ConcordatProperties;
import io.github.concordattx.spring.internal.support.Destinations;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.function.Function;
import org.apache.dubbo.config.ServiceConfig;
import org.apache.dubbo.rpc.model.ApplicationModel;
import org.springframework.beans.factory.SmartInitializingSingleton;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.boot.autoconfigure.condition.ConditionalOnClass;
import org.springframework.boot.autoconfigure.condition.ConditionalOnMissingBean;
import org.springframework.context.ApplicationListener;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.context.annotation.Lazy;
import org.springframework.context.event.ContextClosedEvent;
import org.springframework.core.Ordered;
import org.springframework.util.AntPathMatcher;

/** Configures the Dubbo and gRPC adapters with the application's service and routes. */
@Configuration(proxyBeanMethods = false)
final class RpcConfiguration {
    /** Treats RPC methods as POST routes. PathPattern is not used because it needs spring-web, which may be absent. */
    private static Function<String, Route> routes(ConcordatProperties properties) {
        Map<String, Route> rules = new LinkedHashMap<>();
        for (ConcordatProperties.RouteOverride entry : properties.routes()) {
            if (entry.methods().isEmpty() || entry.methods().stream().anyMatch("POST"::equalsIgnoreCase)) {
                for (String path : entry.paths()) {
                    rules.putIfAbsent(
                            path.startsWith("/") ? path : "/" + path, entry.toRoute(path, properties.service()));
                }
            }
        }

        Route others = properties.service().toRoute();
        AntPathMatcher matcher = new AntPathMatcher();
        return path -> rules.entrySet().stream()
                .filter(rule -> matcher.match(rule.getKey(), path))
                .findFirst()
                .map(Map.Entry::getValue)
                .orElse(others);
    }

    @Configuration(proxyBeanMethods = false)
    @ConditionalOnClass(name = "org.apache.dubbo.rpc.model.ApplicationModel")
    static final class Dubbo {
        @Bean
        DubboLifecycle concordatDubbo(ConfigurableListableBeanFactory beans, ConcordatProperties properties) {
            return new DubboLifecycle(beans, properties);
        }
    }

    record DubboLifecycle(ConfigurableListableBeanFactory beans, ConcordatProperties properties)
            implements SmartInitializingSingleton, ApplicationListener<ContextClosedEvent>, Ordered {

        /** Configures the filters before Dubbo exports its providers at the end of the context refresh. */
        @Override
        public void afterSingletonsInstantiated() {
            // The bean is missing if Dubbo is on the class path but not in use.
            beans.getBeanProvider(ApplicationModel.class).ifAvailable(application -> {
                ConcordatDubbo.exclude(application, properties.excludedClients());
                ConcordatDubbo.restrict(application, new Destinations(properties.destinations())::includesInterface);
                if (hasProviders()) {
                    ConcordatDubbo.serve(application, beans.getBean(Service.class), routes(properties));
                }
            });
        }

        private boolean hasProviders() {
            return beans.getBeanNamesForType(ServiceConfig.class, true, false).length > 0;
        }

        /**
         * Waits for the open holds to end. Dubbo shuts down on this event, before any lifecycle bean stops, and callers
         * cannot reach their holds afterwards.
         */
        @Override
        public void onApplicationEvent(ContextClosedEvent event) {
            if (beans.equals(event.getApplicationContext().getAutowireCapableBeanFactory()) && hasProviders()) {
                ServiceConfiguration.ifCreated(
                        beans, service -> service.drain(properties.service().drainTimeout()));
            }
        }

        @Override
        public int getOrder() {
            return LOWEST_PRECEDENCE - 1;
        }
    }

    @Configuration(proxyBeanMethods = false)
    @ConditionalOnClass(name = "io.grpc.ServerInterceptor")
    static final class Grpc {
        /** This bean is lazy because gRPC is often on the class path only as a transitive dependency. */
        @Bean
        @Lazy
        @ConditionalOnMissingBean
        ConcordatGrpc concordatGrpc(Service service, ConcordatProperties properties) {
            return new ConcordatGrpc(service, routes(properties));
        }
    }
}
