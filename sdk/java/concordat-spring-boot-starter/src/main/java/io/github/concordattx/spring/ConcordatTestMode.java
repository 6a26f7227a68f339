package io.github.concordattx.spring;

import io.github.concordattx.TestMode;
import io.github.concordattx.spring.internal.support.TestModeConfiguration;
import java.lang.annotation.Documented;
import java.lang.annotation.ElementType;
import java.lang.annotation.Inherited;
import java.lang.annotation.Retention;
import java.lang.annotation.RetentionPolicy;
import java.lang.annotation.Target;
import org.springframework.boot.autoconfigure.ImportAutoConfiguration;
import org.springframework.boot.autoconfigure.aop.AopAutoConfiguration;
import org.springframework.context.annotation.Import;

/**
 * Runs a Spring test's transactions in {@link TestMode}, which needs no cluster. It works in test slices and in
 * {@code @Transactional} tests, where the test's rollback also undoes the transactions committed during the test.
 * Inject the {@code TestMode} to force a retry or inspect payloads.
 *
 * <p>Test mode deliberately has no configuration property, so a deployment cannot enable it by mistake. During
 * {@code concordat survey}, it is on even without this annotation.
 */
@Documented
@Inherited
@Target(ElementType.TYPE)
@Retention(RetentionPolicy.RUNTIME)
@Import(TestModeConfiguration.class)
@ImportAutoConfiguration({ConcordatAutoConfiguration.class, AopAutoConfiguration.class})
public @interface ConcordatTestMode {}
