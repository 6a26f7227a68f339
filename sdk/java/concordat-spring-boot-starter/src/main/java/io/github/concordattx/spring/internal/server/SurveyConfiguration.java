package io.github.concordattx.spring.internal.server;

import io.github.concordattx.Service;
import io.github.concordattx.spring.internal.support.ConcordatProperties;
import io.github.concordattx.spring.internal.support.TestModeConfiguration;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.boot.autoconfigure.condition.ConditionalOnClass;
import org.springframework.boot.autoconfigure.condition.ConditionalOnWebApplication;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Condition;
import org.springframework.context.annotation.ConditionContext;
import org.springframework.context.annotation.Conditional;
import org.springframework.context.annotation.Configuration;
import org.springframework.context.annotation.Import;
import org.springframework.core.env.ConfigurableEnvironment;
import org.springframework.core.type.AnnotatedTypeMetadata;
import org.springframework.web.servlet.HandlerAdapter;
import org.springframework.web.servlet.handler.MappedInterceptor;

/** Lets {@code concordat survey} run an application's tests as they are: in test mode, and with or without filters. */
@Configuration(proxyBeanMethods = false)
@Conditional(SurveyConfiguration.OnSurvey.class)
@Import(TestModeConfiguration.class)
public final class SurveyConfiguration {
    /** Reads only the variable itself, so that no configuration property can turn test mode on. */
    static final class OnSurvey implements Condition {
        @Override
        public boolean matches(ConditionContext context, AnnotatedTypeMetadata metadata) {
            return context.getEnvironment() instanceof ConfigurableEnvironment environment
                    && environment.getSystemEnvironment().get("CONCORDAT_SURVEY") instanceof String file
                    && !file.isEmpty();
        }
    }

    @Configuration(proxyBeanMethods = false)
    @Conditional(OnSurvey.class)
    @ConditionalOnClass(HandlerAdapter.class)
    @ConditionalOnWebApplication(type = ConditionalOnWebApplication.Type.SERVLET)
    static final class Mvc {
        @Bean(defaultCandidate = false)
        MappedInterceptor concordatSurveyInterceptor(Service service, ConcordatProperties properties) {
            return new MappedInterceptor(
                    null, new UnfilteredRequests.Interceptor(service, ServletConfiguration.routes(properties)));
        }

        @Bean(defaultCandidate = false)
        UnfilteredRequests.Adapter concordatSurveyAdapter(ObjectProvider<HandlerAdapter> adapters) {
            return new UnfilteredRequests.Adapter(adapters);
        }
    }
}
