package io.github.concordattx.spring;

import io.github.concordattx.Concordat;
import io.github.concordattx.IncomingRequest;
import io.github.concordattx.Route;
import io.github.concordattx.servlet.ConcordatFilter;
import jakarta.servlet.DispatcherType;
import jakarta.servlet.Filter;
import jakarta.servlet.ServletException;
import jakarta.servlet.http.HttpServletRequest;
import java.io.IOException;
import java.util.List;
import java.util.stream.Stream;
import org.springframework.boot.autoconfigure.condition.ConditionalOnClass;
import org.springframework.boot.autoconfigure.condition.ConditionalOnMissingFilterBean;
import org.springframework.boot.autoconfigure.condition.ConditionalOnWebApplication;
import org.springframework.boot.web.servlet.FilterRegistrationBean;
import org.springframework.context.SmartLifecycle;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.core.Ordered;
import org.springframework.http.server.PathContainer;
import org.springframework.util.StringUtils;
import org.springframework.web.servlet.HandlerExceptionResolver;
import org.springframework.web.util.pattern.PathPattern;
import org.springframework.web.util.pattern.PathPatternParser;

/** Makes a servlet application a service. */
@Configuration(proxyBeanMethods = false)
@ConditionalOnWebApplication(type = ConditionalOnWebApplication.Type.SERVLET)
final class ServletConfiguration {
    @Bean
    @ConditionalOnMissingFilterBean
    FilterRegistrationBean<ConcordatFilter> concordatFilter(ConcordatProperties properties) {
        Route defaults = properties.service().toRoute();
        List<Rule> rules = properties.routes().stream()
                .map(override -> Rule.of(override, defaults))
                .toList();
        ConcordatFilter filter = new ConcordatFilter(
                properties.keys(),
                request -> rules.stream()
                        .filter(rule -> rule.matches(request))
                        .findFirst()
                        .map(Rule::route)
                        .orElse(defaults));

        FilterRegistrationBean<ConcordatFilter> registration = new FilterRegistrationBean<>(filter);
        registration.setOrder(0); // after Spring Session and Spring Security
        return registration;
    }

    private record Rule(List<PathPattern> paths, List<String> methods, Route route) {
        static Rule of(ConcordatProperties.RouteOverride override, Route defaults) {
            PathPatternParser parser = PathPatternParser.defaultInstance;
            List<PathPattern> paths = override.paths().stream()
                    .map(parser::initFullPathPattern)
                    .map(parser::parse)
                    .toList();
            return new Rule(paths, override.methods(), override.applyTo(defaults));
        }

        /** Covers the variations that may reach the same handler: HEAD for GET, and additional slashes. */
        boolean matches(HttpServletRequest request) {
            String method = request.getMethod();
            boolean methodMatches = methods.isEmpty()
                    || methods.stream()
                            .anyMatch(listed -> listed.equalsIgnoreCase(method)
                                    || (listed.equalsIgnoreCase("GET") && method.equals("HEAD")));

            String path = request.getRequestURI()
                    .substring(request.getContextPath().length())
                    .replaceAll("/+", "/");
            return methodMatches
                    && Stream.of(path, StringUtils.trimTrailingCharacter(path, '/'))
                            .map(PathContainer::parsePath)
                            .anyMatch(variation -> paths.stream().anyMatch(pattern -> pattern.matches(variation)));
        }
    }

    /** Sessions, authentication and error pages take no part, and a strict data source must not refuse them. */
    @Bean
    FilterRegistrationBean<Filter> concordatLocalWorkFilter() {
        FilterRegistrationBean<Filter> registration = new FilterRegistrationBean<>((request, response, chain) -> {
            try {
                Concordat.local(() -> chain.doFilter(request, response));
            } catch (IOException | ServletException | RuntimeException e) {
                throw e;
            } catch (Exception e) {
                throw new ServletException(e);
            }
        });
        registration.setDispatcherTypes(DispatcherType.REQUEST, DispatcherType.ASYNC, DispatcherType.ERROR);
        registration.setOrder(Ordered.HIGHEST_PRECEDENCE);
        return registration;
    }

    @Bean
    SmartLifecycle concordatCallbacks() {
        return new Callbacks();
    }

    /** A graceful stop waits for after-commit callbacks: after the web server, and before executors and pools. */
    private static final class Callbacks implements SmartLifecycle {
        private volatile boolean running;

        @Override
        public int getPhase() {
            return DEFAULT_PHASE - 4096;
        }

        @Override
        public void start() {
            running = true;
        }

        @Override
        public void stop() {
            IncomingRequest.awaitCallbacks();
            running = false;
        }

        @Override
        public boolean isRunning() {
            return running;
        }
    }

    @Configuration(proxyBeanMethods = false)
    @ConditionalOnClass(HandlerExceptionResolver.class)
    static final class Mvc {
        /** It is no candidate, so that an application can still inject Spring's own resolver by its type. */
        @Bean(defaultCandidate = false)
        MvcObserver concordatMvcObserver() {
            return new MvcObserver();
        }
    }
}
