package io.github.concordattx.spring.internal.support;

import io.github.concordattx.Concordat;
import io.github.concordattx.TestMode;
import org.springframework.beans.factory.ListableBeanFactory;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Primary;
import org.springframework.core.env.Environment;

/** The beans for {@code ConcordatTestMode}. This class omits {@code @Configuration} to hide from component scans. */
public final class TestModeConfiguration {
    /** Returns whether test mode is on. This instantiates no beans, so it is safe to call from a post-processor. */
    public static boolean isOn(ListableBeanFactory beans) {
        return beans.getBeanNamesForType(TestMode.class, true, false).length > 0;
    }

    @Bean
    TestMode concordatTestMode(Environment environment) {
        if (!environment.getProperty("concordat.enabled", Boolean.class, true)) {
            throw new IllegalStateException(
                    "this test has @ConcordatTestMode, but concordat.enabled is false, so it would"
                            + " run without transactions. Set concordat.enabled=true in its @TestPropertySource");
        }
        return new TestMode();
    }

    @Bean
    @Primary
    Concordat concordatTestClient(TestMode mode) {
        return mode.client();
    }
}
