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
 * Runs the transactions of a Spring test in {@link TestMode}, which needs no cluster. It works in test slices, and in
 * a {@code @Transactional} test, whose rollback also undoes the transactions that have committed inside it. Inject the
 * {@code TestMode} to force a retry or to see payloads.
 *
 * <p>No property turns this mode on, so no deployment can enable it by mistake.
 */
@Documented
@Inherited
@Target(ElementType.TYPE)
@Retention(RetentionPolicy.RUNTIME)
@Import(TestModeConfiguration.class)
@ImportAutoConfiguration({ConcordatAutoConfiguration.class, AopAutoConfiguration.class})
public @interface ConcordatTestMode {}
