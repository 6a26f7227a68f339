package io.github.concordattx.dubbo;

import io.github.concordattx.Route;
import io.github.concordattx.Service;
import io.github.concordattx.dubbo.internal.Settings;
import java.util.Collection;
import java.util.Objects;
import java.util.Set;
import java.util.function.Function;
import java.util.function.Predicate;
import org.apache.dubbo.rpc.model.ApplicationModel;

/**
 * Configures Concordat's Dubbo filters. Dubbo adds the filters to every reference and service automatically when this
 * library is on the class path. The Spring Boot starter calls these methods for you.
 *
 * <p>Without the starter, consumers need no configuration: every call made inside a transaction takes part. A provider refuses these calls
 * until you enable its methods with {@link #serve}.
 */
public final class ConcordatDubbo {
    private ConcordatDubbo() {}

    /**
     * Lets an application's providers join their callers' transactions. A method's work is prepared if the method
     * returns, and rolled back if it throws any exception. Call this before the providers are exported.
     *
     * @param application usually {@code ApplicationModel.defaultModel()}
     * @param routes maps a method path, such as {@code /com.example.Orders/create}, to its options, or to null if the
     *     method does not take part
     */
    public static void serve(ApplicationModel application, Service service, Function<String, Route> routes) {
        Settings.of(application).provider = new Settings.Provider(
                Objects.requireNonNull(service, "service"), Objects.requireNonNull(routes, "routes"));
    }

    /**
     * Excludes interfaces, such as third-party services, from transactions. Their providers never receive the signed
     * header, and commit their work on their own. Each call replaces the previous list.
     *
     * @param interfaces fully qualified names, such as {@code com.example.Maps}
     */
    public static void exclude(ApplicationModel application, Collection<String> interfaces) {
        Settings.of(application).excluded = Set.copyOf(interfaces);
    }

    /**
     * Sends the signed header only to some interfaces. In a transaction, a call to any other interface is refused,
     * unless that is {@linkplain #exclude excluded}.
     *
     * @param destinations tests the fully qualified name of an interface
     */
    public static void restrict(ApplicationModel application, Predicate<String> destinations) {
        Settings.of(application).destinations = Objects.requireNonNull(destinations, "destinations");
    }
}
