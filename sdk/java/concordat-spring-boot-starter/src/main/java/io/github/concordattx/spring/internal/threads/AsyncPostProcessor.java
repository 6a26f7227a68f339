package io.github.concordattx.spring.internal.threads;

import io.github.concordattx.HandOver;
import org.aopalliance.intercept.MethodInterceptor;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.aop.Advisor;
import org.springframework.aop.ProxyMethodInvocation;
import org.springframework.aop.framework.Advised;
import org.springframework.aop.support.DefaultPointcutAdvisor;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.scheduling.annotation.AsyncAnnotationAdvisor;

/**
 * Guards the {@code @Async} methods that a run calls, whatever executor they use. One advice runs on the caller's thread
 * and another on the executor's, and the invocation carries the hand-over between them.
 */
final class AsyncPostProcessor implements BeanPostProcessor {
    private static final String HAND_OVER = HandOver.class.getName();
    private static final MethodInterceptor BEFORE = AsyncPostProcessor::onCallersThread;
    private static final MethodInterceptor AFTER = AsyncPostProcessor::onExecutorsThread;

    /** Spring's own post-processor for {@code @Async} has an order, so it has already added its advisor. */
    @Override
    public Object postProcessAfterInitialization(Object bean, String name) {
        if (bean instanceof Advised proxy && proxy.indexOf(BEFORE) < 0) {
            for (Advisor advisor : proxy.getAdvisors()) {
                if (advisor instanceof AsyncAnnotationAdvisor async) {
                    int index = proxy.indexOf(async);
                    proxy.addAdvisor(index + 1, new DefaultPointcutAdvisor(async.getPointcut(), AFTER));
                    proxy.addAdvisor(index, new DefaultPointcutAdvisor(async.getPointcut(), BEFORE));
                }
            }
        }
        return bean;
    }

    private static Object onCallersThread(MethodInvocation call) throws Throwable {
        ((ProxyMethodInvocation) call).setUserAttribute(HAND_OVER, HandOver.ofTask());
        return call.proceed();
    }

    private static Object onExecutorsThread(MethodInvocation call) throws Throwable {
        return ((ProxyMethodInvocation) call).getUserAttribute(HAND_OVER) instanceof HandOver handOver
                ? handOver.call(call::proceed)
                : call.proceed();
    }
}
