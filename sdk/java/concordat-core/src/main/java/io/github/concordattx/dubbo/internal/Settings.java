package io.github.concordattx.dubbo.internal;

import io.github.concordattx.Route;
import io.github.concordattx.Service;
import java.util.Set;
import java.util.function.Function;
import java.util.function.Predicate;
import org.apache.dubbo.rpc.model.ApplicationModel;

/**
 * The configuration of one Dubbo application. It is mutable because Dubbo may instantiate the filters before the
 * application has configured them.
 */
public final class Settings {
    public record Provider(Service service, Function<String, Route> routes) {}

    /** Null until the application serves transactions. */
    public volatile Provider provider;

    public volatile Set<String> excluded = Set.of();

    /** The interfaces that may receive the signed header. */
    public volatile Predicate<String> destinations = name -> true;

    private Settings() {}

    public static Settings of(ApplicationModel application) {
        return (Settings) application.getAttributes().computeIfAbsent(Settings.class.getName(), key -> new Settings());
    }
}
