package io.github.concordattx.spring.internal.server;

import io.github.concordattx.Concordat;
import io.github.concordattx.ConcordatException;
import io.github.concordattx.Refusals;
import io.github.concordattx.Route;
import io.github.concordattx.Service;
import io.github.concordattx.servlet.ConcordatFilter;
import io.github.concordattx.spring.internal.support.ConcordatProperties;
import io.github.concordattx.spring.internal.support.TestModeConfiguration;
import jakarta.servlet.DispatcherType;
import jakarta.servlet.Filter;
import jakarta.servlet.ServletException;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.util.List;
import java.util.function.Function;
import java.util.regex.Pattern;
import org.springframework.beans.factory.ListableBeanFactory;
import org.springframework.boot.autoconfigure.condition.ConditionalOnClass;
import org.springframework.boot.autoconfigure.condition.ConditionalOnMissingBean;
import org.springframework.boot.autoconfigure.condition.ConditionalOnWebApplication;
import org.springframework.boot.web.servlet.FilterRegistrationBean;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.core.KotlinDetector;
import org.springframework.core.Ordered;
import org.springframework.core.PriorityOrdered;
import org.springframework.http.server.PathContainer;
import org.springframework.util.StringUtils;
import org.springframework.web.method.HandlerMethod;
import org.springframework.web.servlet.HandlerExceptionResolver;
import org.springframework.web.servlet.HandlerInterceptor;
import org.springframework.web.servlet.HandlerMapping;
import org.springframework.web.servlet.ModelAndView;
import org.springframework.web.servlet.handler.MappedInterceptor;
import org.springframework.web.util.pattern.PathPattern;
import org.springframework.web.util.pattern.PathPatternParser;

/**
 * Installs the servlet filters that let the application join its callers' transactions.
 *
 * <p>A request passes through three filters. The first handles the signed OPTIONS requests that prepare or roll back a
 * hold, so that no security filter can reject them. The second makes subsequent filters, such as authentication, run as
 * outside work. The third, {@link ConcordatFilter}, joins the transaction after authentication.
 */
@Configuration(proxyBeanMethods = false)
@ConditionalOnWebApplication(type = ConditionalOnWebApplication.Type.SERVLET)
public final class ServletConfiguration {
    private static final Pattern REPEATED_SLASHES = Pattern.compile("//+");

    /** Registers a filter as PriorityOrdered, so that it runs even before a CORS filter with the highest precedence. */
    private static final class First extends FilterRegistrationBean<Filter> implements PriorityOrdered {
        First(Filter filter) {
            super(filter);
            setOrder(HIGHEST_PRECEDENCE);
        }
    }

    @Bean
    FilterRegistrationBean<Filter> concordatEndOfHoldFilter(Service service, ConcordatProperties properties) {
        return new First(ConcordatFilter.beforeSecurity(service, routes(properties)));
    }

    @Bean
    @ConditionalOnMissingBean(value = ConcordatFilter.class, parameterizedContainer = FilterRegistrationBean.class)
    public FilterRegistrationBean<ConcordatFilter> concordatFilter(Service service, ConcordatProperties properties) {
        ConcordatFilter filter = new ConcordatFilter(service, routes(properties));

        FilterRegistrationBean<ConcordatFilter> registration = new FilterRegistrationBean<>(filter);
        registration.setOrder(0); // after Spring Session and Spring Security
        return registration;
    }

    /**
     * Returns a function that maps a request to its route options. These come from the first matching entry of
     * {@code concordat.routes}, or from the service's defaults if no entry matches.
     */
    static Function<HttpServletRequest, Route> routes(ConcordatProperties properties) {
        Route others = properties.service().toRoute();
        List<Rule> rules = properties.routes().stream()
                .flatMap(entry -> entry.paths().stream().map(path -> Rule.of(path, entry, properties.service())))
                .toList();

        if (rules.isEmpty()) {
            return request -> others;
        }

        return request -> {
            // Extra slashes are ignored, because such a path may reach the same handler.
            String sent =
                    request.getRequestURI().substring(request.getContextPath().length());
            String path = REPEATED_SLASHES.matcher(sent).replaceAll("/");
            PathContainer whole = PathContainer.parsePath(path);
            PathContainer trimmed = PathContainer.parsePath(StringUtils.trimTrailingCharacter(path, '/'));

            for (Rule rule : rules) {
                if (rule.allows(request.getMethod())
                        && (rule.pattern.matches(whole) || rule.pattern.matches(trimmed))) {
                    return rule.route;
                }
            }
            return others;
        };
    }

    private record Rule(PathPattern pattern, List<String> methods, Route route) {
        static Rule of(String path, ConcordatProperties.RouteOverride entry, ConcordatProperties.Service defaults) {
            PathPatternParser parser = PathPatternParser.defaultInstance;
            PathPattern pattern = parser.parse(parser.initFullPathPattern(path));
            return new Rule(pattern, entry.methods(), entry.toRoute(path, defaults));
        }

        /** Returns whether the rule applies to the method. A GET rule also covers HEAD, which reaches its handler. */
        boolean allows(String method) {
            return methods.isEmpty()
                    || methods.stream()
                            .anyMatch(listed -> listed.equalsIgnoreCase(method)
                                    || (listed.equalsIgnoreCase("GET") && method.equals("HEAD")));
        }
    }

    /**
     * Runs session handling, authentication and error pages as outside work. A data source in strict mode would
     * otherwise reject their statements, because they belong to no transaction.
     */
    @Bean
    FilterRegistrationBean<Filter> concordatOutsideWorkFilter(ListableBeanFactory beans) {
        boolean testMode = TestModeConfiguration.isOn(beans);
        FilterRegistrationBean<Filter> registration = new FilterRegistrationBean<>((request, response, chain) -> {
            if (testMode && Concordat.inTransaction()) { // A MockMvc call: keep the run visible to ConcordatFilter.
                chain.doFilter(request, response);
                return;
            }

            try {
                Concordat.outside(() -> chain.doFilter(request, response));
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

    @Configuration(proxyBeanMethods = false)
    @ConditionalOnClass(HandlerExceptionResolver.class)
    static final class Mvc {
        /** This bean is not an autowiring candidate, so applications can still inject Spring's own resolver by type. */
        @Bean(defaultCandidate = false)
        MvcObserver concordatMvcObserver() {
            return new MvcObserver();
        }

        /**
         * Responds with status 503 if the concurrency limit has rejected a transaction. This resolver has no order, so
         * it runs after the application's own resolvers and {@code @ExceptionHandler} methods.
         */
        @Bean(defaultCandidate = false)
        HandlerExceptionResolver concordatOverloadResolver() {
            return (request, response, handler, error) -> {
                if (!(error instanceof ConcordatException.Overloaded) || response.isCommitted()) {
                    return null;
                }

                try {
                    response.sendError(HttpServletResponse.SC_SERVICE_UNAVAILABLE);
                    return new ModelAndView();
                } catch (IOException e) {
                    throw new UncheckedIOException(e);
                }
            };
        }

        /**
         * Reports the matched route pattern, so that warnings are logged once per route. It also sees the handler
         * before that runs. Spring automatically adds MappedInterceptor beans to every handler mapping.
         */
        @Bean(defaultCandidate = false)
        MappedInterceptor concordatPatternInterceptor() {
            return new MappedInterceptor(null, new HandlerInterceptor() {
                @Override
                public boolean preHandle(HttpServletRequest request, HttpServletResponse response, Object handler) {
                    if (request.getAttribute(HandlerMapping.BEST_MATCHING_PATTERN_ATTRIBUTE)
                            instanceof String pattern) {
                        ConcordatFilter.matched(request, pattern);
                    }
                    if (Concordat.inTransaction() && handler instanceof HandlerMethod method) {
                        refuseIfSuspending(method);
                    }
                    return true;
                }
            });
        }

        /** The filter would refuse the asynchronous response, but only after the coroutine had begun to write. */
        private static void refuseIfSuspending(HandlerMethod handler) {
            if (KotlinDetector.isSuspendingFunction(handler.getMethod())) {
                String message = "a suspend function cannot serve a route in a transaction, because a transaction is"
                        + " bound to its thread. Make " + handler.getShortLogMessage()
                        + " an ordinary function, and do its work on that thread [unsupported-framework]";
                Refusals.failRun(message);
                throw new IllegalStateException(message);
            }
        }
    }
}
