package io.github.concordattx.spring;

import static org.assertj.core.api.Assertions.assertThat;

import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.util.Arrays;
import java.util.List;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;

/**
 * A wrapper class silently inherits each method that a new Java or framework release adds, instead of forwarding it.
 * This test finds such methods in both artifacts. The wrappers that are dynamic proxies need no entry.
 */
class ForwardingTest {
    /** The second column lists the inherited methods that only call other methods of the wrapper, or do no harm. */
    @ParameterizedTest
    @CsvSource({
        "ConcordatDataSource,",
        "http.ConcordatHttpClient,",
        "http.WatchedSubscriber,",
        "grpc.ServiceInterceptor$OutsideWork,",
        "grpc.CallInterceptor$CallInRun, isReady getAttributes",
        "spring.OutsideHttpRequest, setBody",
        "spring.WatchedResponse,",
        "spring.internal.caches.TransactionalCache,",
    })
    void aWrapperOverridesEveryMethod(String name, String harmless) throws ClassNotFoundException {
        Class<?> wrapper = Class.forName("io.github.concordattx." + name);
        List<String> exempt = harmless == null ? List.of() : List.of(harmless.split(" "));

        List<Method> inherited = Arrays.stream(wrapper.getMethods())
                .filter(method -> !Modifier.isStatic(method.getModifiers()) && !exempt.contains(method.getName()))
                .filter(method -> !forwards(method.getDeclaringClass(), wrapper))
                .toList();
        assertThat(inherited).isEmpty();
    }

    private static boolean forwards(Class<?> declaring, Class<?> wrapper) {
        return declaring == wrapper
                || declaring == Object.class
                || declaring.getSimpleName().endsWith("Wrapper");
    }
}
