package io.github.concordattx.spring;

import io.github.concordattx.Concordat;
import io.github.concordattx.Tracing;
import io.github.concordattx.spring.internal.caches.CacheManagerPostProcessor;
import io.github.concordattx.spring.internal.datasources.DataSourcePostProcessor;
import io.github.concordattx.spring.internal.server.ServiceConfiguration;
import io.github.concordattx.spring.internal.server.ServletConfiguration;
import io.github.concordattx.spring.internal.server.SurveyConfiguration;
import io.github.concordattx.spring.internal.server.WebFluxRefusal;
import io.github.concordattx.spring.internal.support.ClassPath;
import io.github.concordattx.spring.internal.support.ConcordatProperties;
import io.github.concordattx.spring.internal.threads.ThreadsConfiguration;
import io.github.concordattx.spring.internal.tracing.MicrometerTracing;
import io.github.concordattx.spring.internal.transactions.TransactionAdvice;
import io.github.concordattx.spring.internal.transactions.TransactionConfiguration;
import java.nio.file.Path;
import org.springframework.aop.Advisor;
import org.springframework.beans.factory.BeanFactory;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.beans.factory.SmartInitializingSingleton;
import org.springframework.beans.factory.config.BeanDefinition;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.boot.autoconfigure.AutoConfiguration;
import org.springframework.boot.autoconfigure.condition.ConditionalOnMissingBean;
import org.springframework.boot.autoconfigure.condition.ConditionalOnProperty;
import org.springframework.boot.context.properties.EnableConfigurationProperties;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Import;
import org.springframework.context.annotation.Role;
import org.springframework.core.env.Environment;
import org.springframework.util.StringUtils;

/** Integrates Concordat with data sources, transaction managers, caches, HTTP clients, Dubbo and servlets. */
@AutoConfiguration
@ConditionalOnProperty(name = "concordat.enabled", havingValue = "true", matchIfMissing = true)
@EnableConfigurationProperties(ConcordatProperties.class)
@Import({
    SurveyConfiguration.class,
    TransactionConfiguration.class,
    ThreadsConfiguration.class,
    ServiceConfiguration.class,
    ServletConfiguration.class,
    WebFluxRefusal.class,
    HttpClientConfiguration.class
})
public final class ConcordatAutoConfiguration {
    @Bean
    @ConditionalOnMissingBean
    Concordat concordat(ConcordatProperties properties, Tracing tracing) {
        return Concordat.builder()
                .nodes(properties.httpNodes())
                .credentials(path(properties.credentials()))
                .token(properties.token())
                .ca(path(properties.ca()))
                .signingKeys(properties.keys())
                .tracing(tracing)
                .build();
    }

    @Bean
    @ConditionalOnMissingBean
    Tracing concordatTracing(BeanFactory beans) {
        return ClassPath.has("io.micrometer.tracing.Tracer")
                ? MicrometerTracing.find(beans).orElseGet(Tracing::detect)
                : Tracing.detect();
    }

    private static Path path(String text) {
        return StringUtils.hasText(text) ? Path.of(text.strip()) : null;
    }

    @Bean
    @Role(BeanDefinition.ROLE_INFRASTRUCTURE)
    static Advisor concordatTransactionAdvisor(ObjectProvider<Concordat> client, Environment environment) {
        return new TransactionAdvice(client, environment).advisor();
    }

    @Bean
    SmartInitializingSingleton concordatAnnotationCheck(
            ConfigurableListableBeanFactory beans, Environment environment) {
        return () -> TransactionAdvice.checkAnnotations(beans, environment);
    }

    @Bean
    static DataSourcePostProcessor concordatDataSourcePostProcessor(
            Environment environment, ConfigurableListableBeanFactory beans) {
        return new DataSourcePostProcessor(ConcordatProperties.bind(environment), beans);
    }

    @Bean
    static CacheManagerPostProcessor concordatCacheManagerPostProcessor(ConfigurableListableBeanFactory beans) {
        return new CacheManagerPostProcessor(beans);
    }
}
