package io.github.concordattx.spring.internal.support;

import io.github.concordattx.Isolation;
import io.github.concordattx.Route;
import io.github.concordattx.SigningKeys;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.stream.Stream;
import org.springframework.boot.context.properties.ConfigurationProperties;
import org.springframework.boot.context.properties.bind.Binder;
import org.springframework.boot.context.properties.bind.DefaultValue;
import org.springframework.core.env.Environment;
import org.springframework.util.Assert;

/**
 * The properties of the starter. The {@code CONCORDAT_*} variables set those of the same name.
 *
 * @param enabled Whether the starter does anything. If not, methods with ConcordatTransaction run without one.
 * @param httpNodes URLs of the nodes' HTTP interfaces. Only a caller needs them.
 * @param credentials PEM file with the client's certificate, CAs and key, or directory with tls.crt, tls.key and ca.crt.
 * @param token Bearer token, instead of a certificate.
 * @param ca PEM file with the CAs to trust. By default, those of the credentials, or else those of the JVM.
 * @param signingKeys Secret keys that callers and services share, each of at least 32 characters. The first signs.
 * @param suspension What work with REQUIRES_NEW or NOT_SUPPORTED does in a transaction: refuse, join or commit-alone.
 *     Read-only work always takes part.
 * @param cleanupSynchronizations Class names of transaction synchronizations whose afterCompletion only cleans up, and
 *     so may run at the end of the local transaction.
 * @param excludedClients Names of the beans of HTTP clients, and of Dubbo interfaces, whose calls take no part, such as
 *     those for third parties.
 * @param service Options of this service and all its routes.
 * @param routes Routes that take part in transactions. The first entry that matches a request applies.
 * @param dataSources Options of each data source, by the name of its bean.
 */
@ConfigurationProperties("concordat")
public record ConcordatProperties(
        @DefaultValue("true") boolean enabled,
        @DefaultValue List<String> httpNodes,
        String credentials,
        String token,
        String ca,
        @DefaultValue List<String> signingKeys,
        @DefaultValue("refuse") SuspensionMode suspension,
        @DefaultValue List<String> cleanupSynchronizations,
        @DefaultValue List<String> excludedClients,
        @DefaultValue Service service,
        @DefaultValue List<RouteOverride> routes,
        @DefaultValue Map<String, Pool> dataSources) {

    /** The values of {@code concordat.suspension}. */
    public enum SuspensionMode {
        /** The work fails the transaction. */
        REFUSE,
        /** The work commits or rolls back with the transaction, as with Seata. */
        JOIN,
        /** An annotated method leaves the transaction and commits alone, as with JTA. */
        COMMIT_ALONE
    }

    /**
     * The options of this service and all its routes.
     *
     * @param incoming Set it to accept or require to let all routes take part. By default, only those of concordat.routes do.
     * @param isolation Isolation level in this service's databases.
     * @param maxTimeout Limit of the timeout that a caller asks for, at most 60 s.
     * @param independent Whether requests may run beside other work of their transaction in the same database, as when two
     *     services share one. They then do not see its writes, wait for its locks, and can lose updates.
     * @param name Name under which it holds transactions open between calls. By default, spring.application.name.
     * @param maxHolds Limit of the connections of each pool that are held between calls; 0 turns holding off. By default,
     *     three quarters of the pool.
     * @param threads Number of requests that the server can run at once. By default, that of the server's properties.
     * @param drainTimeout How long a graceful stop waits for held transactions, before it stops the web server.
     */
    public record Service(
            Route.Incoming incoming,
            @DefaultValue("default") Isolation isolation,
            @DefaultValue("60s") Duration maxTimeout,
            boolean independent,
            String name,
            Integer maxHolds,
            Integer threads,
            @DefaultValue("10s") Duration drainTimeout) {

        /** Returns the options of the routes that are not named, or null if those take no part. */
        public Route toRoute() {
            return incoming == null ? null : new Route(incoming, isolation, maxTimeout, independent);
        }
    }

    /**
     * The options of some routes. Those that are not set come from the {@link Service}.
     *
     * @param paths Path patterns, without the context path. A method of Dubbo or gRPC has the path /INTERFACE/METHOD.
     * @param methods HTTP methods. By default, all.
     * @param incoming Whether to accept, require or ignore the transactions of callers.
     */
    public record RouteOverride(
            @DefaultValue List<String> paths,
            @DefaultValue List<String> methods,
            Route.Incoming incoming,
            Isolation isolation,
            Duration maxTimeout,
            Boolean independent) {

        public RouteOverride {
            Assert.notEmpty(paths, "each entry of concordat.routes needs paths");
        }

        public Route toRoute(String path, Service defaults) {
            Assert.state(
                    incoming != null || defaults.incoming() != null,
                    () -> "the entry of concordat.routes for " + path
                            + " would take no part; give it incoming=accept, or remove it");
            return new Route(
                    Objects.requireNonNullElse(incoming, defaults.incoming()),
                    Objects.requireNonNullElse(isolation, defaults.isolation()),
                    Objects.requireNonNullElse(maxTimeout, defaults.maxTimeout()),
                    Objects.requireNonNullElse(independent, defaults.independent()));
        }
    }

    /**
     * One data source.
     *
     * @param enabled Whether it takes part in transactions. If not, its statements always commit alone. For a
     *     router, that applies to all its pools that are not beans.
     * @param participant Name of the participant, if the database has several.
     * @param strict Whether to refuse statements that may have lost their transaction, once the application has started.
     * @param plainPool Whether all its connections are alike, although the library does not know its class as a pool.
     */
    public record Pool(@DefaultValue("true") boolean enabled, String participant, boolean strict, boolean plainPool) {
        public static final Pool DEFAULT = new Pool(true, null, false, false);
    }

    /** Post-processors and advisors are created before the bean of the properties. */
    public static ConcordatProperties bind(Environment environment) {
        return Binder.get(environment).bindOrCreate("concordat", ConcordatProperties.class);
    }

    /** Returns whether any route joins the transactions of its callers. */
    public boolean acceptsTransactions() {
        return Stream.concat(Stream.of(service.incoming()), routes.stream().map(RouteOverride::incoming))
                .anyMatch(incoming -> incoming != null && incoming != Route.Incoming.IGNORE);
    }

    public SigningKeys keys() {
        return SigningKeys.parse(String.join(",", signingKeys));
    }

    @Override
    public String toString() {
        return "ConcordatProperties" + httpNodes; // without the token and the keys
    }
}
