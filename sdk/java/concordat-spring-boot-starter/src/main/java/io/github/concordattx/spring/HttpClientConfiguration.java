package io.github.concordattx.spring;

import feign.Capability;
import io.github.concordattx.spring.internal.support.BeanProxies;
import io.github.concordattx.spring.internal.support.ClassPath;
import io.github.concordattx.spring.internal.support.ConcordatProperties;
import io.github.concordattx.spring.internal.support.Destinations;
import io.github.concordattx.spring.internal.support.FinalBeans;
import java.lang.reflect.Method;
import java.util.Arrays;
import java.util.List;
import java.util.Objects;
import java.util.function.Consumer;
import java.util.function.Function;
import java.util.stream.Stream;
import org.aopalliance.intercept.MethodInterceptor;
import org.springframework.aop.framework.ProxyFactory;
import org.springframework.aop.support.AopUtils;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.beans.factory.support.BeanDefinitionRegistry;
import org.springframework.beans.factory.support.RootBeanDefinition;
import org.springframework.boot.SpringBootVersion;
import org.springframework.boot.autoconfigure.condition.ConditionalOnClass;
import org.springframework.boot.autoconfigure.condition.ConditionalOnMissingBean;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.context.annotation.Import;
import org.springframework.context.annotation.ImportBeanDefinitionRegistrar;
import org.springframework.core.convert.support.DefaultConversionService;
import org.springframework.core.env.Environment;
import org.springframework.core.type.AnnotationMetadata;
import org.springframework.util.Assert;
import org.springframework.util.ClassUtils;
import org.springframework.util.ReflectionUtils;

/**
 * Makes the HTTP clients built by Spring Boot and Spring Cloud propagate the transaction. The customizer and builder
 * types are looked up by name, because Spring Boot 4 moved them to other packages without changing their methods.
 */
@Configuration(proxyBeanMethods = false)
@Import(HttpClientConfiguration.Customizers.class)
final class HttpClientConfiguration {
    private static final String BOOT = "org.springframework.boot.";
    static final boolean REST_CLIENT = ClassPath.has("org.springframework.web.client.RestClient");
    static final boolean WEB_CLIENT = ClassPath.has("org.springframework.web.reactive.function.client.WebClient");

    /**
     * Spring Boot's builder type for {@code WebClient} connectors. It is null if WebFlux is absent, and in Spring Boot
     * 3.4, which has no such type. In 3.4, the library therefore cannot wrap the connector of the default
     * {@code WebClient.Builder}, and treats it as a custom connector.
     */
    private static final Class<?> CONNECTOR_BUILDER =
            WEB_CLIENT ? bootType("http.client.reactive.ClientHttpConnectorBuilder") : null;

    /** Registers the customizer beans that Spring Boot applies to its client builders. */
    static final class Customizers implements ImportBeanDefinitionRegistrar {
        @Override
        public void registerBeanDefinitions(AnnotationMetadata metadata, BeanDefinitionRegistry registry) {
            // A future major version of Spring Boot might rename the types below. No customizer would then be
            // registered, and calls would silently bypass the transaction. Versions before 3.4.4 fail earlier, because
            // they cannot read the class files of Java 25.
            String version = SpringBootVersion.getVersion();
            Assert.state(
                    Stream.of("3.4.", "3.5.", "4.").anyMatch(version::startsWith),
                    "Concordat needs Spring Boot 3.4.4 to 4.x, not " + version + " [unsupported-framework]");

            if (REST_CLIENT) {
                for (String place : List.of("web.client.", "restclient.")) {
                    register(registry, place + "RestClientCustomizer", "restCustomizer");
                    register(registry, place + "RestTemplateCustomizer", "restCustomizer");
                }
            }
            if (CONNECTOR_BUILDER != null) {
                for (String place : List.of("web.reactive.function.client.", "webclient.")) {
                    register(registry, place + "WebClientCustomizer", "webClientCustomizer");
                }
            }
        }

        /** Registers a bean that implements the named customizer interface, if this Spring Boot version includes it. */
        private static void register(BeanDefinitionRegistry registry, String name, String factoryMethod) {
            Class<?> type = bootType(name);
            if (type == null) {
                return;
            }

            // Spring AOT can generate code for a factory method, but not for an instance supplier.
            RootBeanDefinition bean = new RootBeanDefinition(Customizers.class);
            bean.setFactoryMethodName(factoryMethod);
            bean.getConstructorArgumentValues().addIndexedArgumentValue(0, type);
            bean.setAutowireMode(RootBeanDefinition.AUTOWIRE_CONSTRUCTOR);
            bean.setTargetType(type);
            registry.registerBeanDefinition("concordat" + type.getSimpleName(), bean);
        }

        static <T> T restCustomizer(Class<T> type, Environment environment) {
            Destinations destinations = Destinations.of(environment);
            return implement(type, client -> ConcordatInterceptor.addTo(client, destinations));
        }

        static <T> T webClientCustomizer(Class<T> type, Environment environment) {
            Destinations destinations = Destinations.of(environment);
            return implement(type, builder -> ConcordatExchangeFilter.addTo(builder, destinations));
        }

        private static <T> T implement(Class<T> type, Consumer<Object> customizer) {
            MethodInterceptor customize = call -> {
                if (AopUtils.isToStringMethod(call.getMethod())) {
                    return "Concordat's " + type.getSimpleName();
                }
                customizer.accept(call.getArguments()[0]);
                return null;
            };
            return ProxyFactory.getProxy(type, customize);
        }
    }

    private static Class<?> bootType(String name) {
        return typeOrNull(BOOT + name);
    }

    static Class<?> typeOrNull(String name) {
        return ClassPath.has(name)
                ? ClassUtils.resolveClassName(name, HttpClientConfiguration.class.getClassLoader())
                : null;
    }

    @Bean
    static HttpClientPostProcessor concordatHttpClientPostProcessor(
            Environment environment, ConfigurableListableBeanFactory beans) {
        return new HttpClientPostProcessor(
                Destinations.of(environment),
                ConcordatProperties.bind(environment).excludedClients(),
                beans);
    }

    /**
     * Wraps Spring Boot's request factory builders and connector builders. Inside a run, the HTTP client must not
     * follow redirects automatically, because any receipts in the redirect response would be lost.
     */
    @Bean
    static BeanPostProcessor concordatTransports(ConfigurableListableBeanFactory beans) {
        Class<?> factoryBuilder = bootType("http.client.ClientHttpRequestFactoryBuilder");
        return new BeanPostProcessor() {
            @Override
            public Object postProcessAfterInitialization(Object bean, String name) {
                if (factoryBuilder != null && factoryBuilder.isInstance(bean)) {
                    return FinalBeans.wrap(
                            beans,
                            bean,
                            name,
                            factoryBuilder,
                            () -> withTwin(bean, factoryBuilder, ConcordatInterceptor::switchInRun));
                }
                if (CONNECTOR_BUILDER != null && CONNECTOR_BUILDER.isInstance(bean)) {
                    return FinalBeans.wrap(
                            beans,
                            bean,
                            name,
                            CONNECTOR_BUILDER,
                            () -> withTwin(bean, CONNECTOR_BUILDER, ConcordatExchangeFilter::switchInRun));
                }
                return bean;
            }
        };
    }

    /**
     * Proxies a builder so that it builds a <em>twin</em> for each factory or connector. The twin has the same
     * settings, except that redirects are disabled.
     *
     * @param combine returns a factory or connector that uses the twin inside a run, and the original otherwise
     */
    private static Object withTwin(Object builder, Class<?> type, Function<Transports<?>, Object> combine) {
        // Look up what is needed to call builder.build(settings.withRedirects(DONT_FOLLOW)) by reflection.
        Method build = Arrays.stream(type.getMethods())
                .filter(method -> method.getName().equals("build") && method.getParameterCount() == 1)
                .findAny()
                .orElseThrow();
        Class<?> settingsType = build.getParameterTypes()[0];
        Object defaults = ReflectionUtils.invokeMethod(ClassUtils.getMethod(settingsType, "defaults"), null);
        Class<?> redirects = ClassUtils.getMethod(settingsType, "redirects").getReturnType();
        Method withRedirects = ClassUtils.getMethod(settingsType, "withRedirects", redirects);
        Object dontFollow = DefaultConversionService.getSharedInstance().convert("DONT_FOLLOW", redirects);

        return BeanProxies.intercept(builder, "build", call -> {
            Object settings = Arrays.stream(call.getArguments())
                    .filter(Objects::nonNull)
                    .findAny()
                    .orElse(defaults);
            Object twinSettings = ReflectionUtils.invokeMethod(withRedirects, settings, dontFollow);

            // The two sets of settings differ only if the application's client is configured to follow redirects.
            return combine.apply(new Transports<>(
                    call.proceed(),
                    !twinSettings.equals(settings),
                    () -> ReflectionUtils.invokeMethod(build, builder, twinSettings)));
        });
    }

    @Configuration(proxyBeanMethods = false)
    @ConditionalOnClass(Capability.class)
    static final class Feign {
        @Bean
        @ConditionalOnMissingBean
        ConcordatFeignCapability concordatFeignCapability(Environment environment) {
            return new ConcordatFeignCapability(Destinations.of(environment));
        }
    }
}
