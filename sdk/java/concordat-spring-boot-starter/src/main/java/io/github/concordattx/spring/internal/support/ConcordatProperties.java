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
 * The starter's configuration properties. Each can also be set through its {@code CONCORDAT_*} environment variable.
 *
 * @param enabled Whether to enable the starter. If false, ConcordatTransaction annotations are ignored.
 * @param httpNodes URLs of the nodes' HTTP interfaces. Required only to begin transactions.
 * @param credentials PEM file containing the client's certificate, CAs and key, or a directory containing tls.crt,
 *     tls.key and ca.crt.
 * @param token Bearer token to use instead of a client certificate.
 * @param ca PEM file of trusted CAs. Defaults to the CAs in the credentials, or else the JVM's trust store.
 * @param signingKeys Secret keys shared by callers and services, each at least 32 characters long. The first key signs
 *     requests.
 * @param suspension How to handle REQUIRES_NEW and NOT_SUPPORTED inside a transaction: refuse, join or commit-alone.
 *     Read-only work always joins.
 * @param cleanupSynchronizations Class names of transaction synchronizations that use afterCompletion only for cleanup.
 *     They run when the local transaction ends, without waiting for the global outcome.
 * @param destinations Your own services, which alone receive the transaction's signed header. Each entry is a host,
 *     HOST:PORT, *.DOMAIN, a URL, a Dubbo interface or PACKAGE.*. In a transaction, any other call is refused, unless
 *     its client is excluded.
 * @param excludedClients Clients whose calls do not take part in transactions, such as clients for third-party
 *     services. Each entry is the bean name of an HTTP client or the name of a Dubbo interface.
 * @param service Options for this service, and defaults for its routes.
 * @param routes Routes that take part in transactions. The first matching entry applies.
 * @param dataSources Options for each data source, keyed by bean name.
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
        @DefaultValue List<String> destinations,
        @DefaultValue List<String> excludedClients,
        @DefaultValue Service service,
        @DefaultValue List<RouteOverride> routes,
        @DefaultValue Map<String, Pool> dataSources) {

    /** The values of {@code concordat.suspension}. */
    public enum SuspensionMode {
        /** The work is rejected, and the transaction fails. */
        REFUSE,
        /** The work commits or rolls back with the transaction, as with Seata. */
        JOIN,
        /** An annotated method runs outside the transaction and commits on its own, as with JTA. */
        COMMIT_ALONE
    }

    /**
     * Options for this service, and defaults for its routes.
     *
     * @param incoming How routes treat callers' transactions. With "accept" or "require", all routes take part. By
     *     default, only the routes listed in concordat.routes do.
     * @param isolation Isolation level in this service's databases.
     * @param maxTimeout Upper limit on the timeout that a caller can request, at most 60 s.
     * @param independent Whether requests may share a database with other branches of their transaction, as when two
     *     services use the same database. Such branches can block on each other's locks, can lose updates, and cannot
     *     see each other's writes.
     * @param discardDeclinedWrites Whether a transaction may commit without the writes that a handler committed before it
     *     responded with a 4xx status. Such writes are always rolled back.
     * @param readWaits Whether a read on which a write depends waits for the undecided transactions that may have changed
     *     its result. Turn this off only if the handlers lock the rows that they decide on.
     * @param name Name of this service, used to identify its holds. Defaults to spring.application.name.
     * @param maxHolds Maximum number of connections per pool that can be held between calls, or 0 to disable holds.
     *     Defaults to three quarters of the pool size.
     * @param threads Number of requests that the server can handle concurrently. Defaults to the server's configured
     *     thread limit.
     * @param drainTimeout How long a graceful shutdown waits for open holds before stopping the web server.
     */
    public record Service(
            Route.Incoming incoming,
            @DefaultValue("default") Isolation isolation,
            @DefaultValue("60s") Duration maxTimeout,
            boolean independent,
            boolean discardDeclinedWrites,
            @DefaultValue("true") boolean readWaits,
            String name,
            Integer maxHolds,
            Integer threads,
            @DefaultValue("10s") Duration drainTimeout) {

        /** Returns the options for routes not listed in concordat.routes, or null if they do not take part. */
        public Route toRoute() {
            return incoming == null
                    ? null
                    : new Route(incoming, isolation, maxTimeout, independent, discardDeclinedWrites, readWaits);
        }
    }

    /**
     * Options for a group of routes. Unset options are inherited from the {@link Service}.
     *
     * @param paths Path patterns, excluding the context path. The path of a Dubbo or gRPC method is /INTERFACE/METHOD.
     * @param methods HTTP methods to match. Defaults to all methods.
     * @param incoming Whether to accept, require or ignore callers' transactions.
     */
    public record RouteOverride(
            @DefaultValue List<String> paths,
            @DefaultValue List<String> methods,
            Route.Incoming incoming,
            Isolation isolation,
            Duration maxTimeout,
            Boolean independent,
            Boolean discardDeclinedWrites,
            Boolean readWaits) {

        public RouteOverride {
            Assert.notEmpty(paths, "each entry of concordat.routes needs paths");
        }

        public Route toRoute(String path, Service defaults) {
            Assert.state(
                    incoming != null || defaults.incoming() != null,
                    () -> "the entry of concordat.routes for " + path
                            + " would not accept transactions; give it incoming=require, or remove it");
            return new Route(
                    Objects.requireNonNullElse(incoming, defaults.incoming()),
                    Objects.requireNonNullElse(isolation, defaults.isolation()),
                    Objects.requireNonNullElse(maxTimeout, defaults.maxTimeout()),
                    Objects.requireNonNullElse(independent, defaults.independent()),
                    Objects.requireNonNullElse(discardDeclinedWrites, defaults.discardDeclinedWrites()),
                    Objects.requireNonNullElse(readWaits, defaults.readWaits()));
        }
    }

    /**
     * Options for one data source.
     *
     * @param enabled Whether the data source takes part in transactions. If false, its statements always commit on
     *     their own. For a routing data source, this applies to all target pools that are not beans.
     * @param participant Participant name, if the database is registered under several names.
     * @param strict Whether to reject statements that may have lost their transaction context. Applies after startup.
     * @param plainPool Whether to accept an unrecognized pool class. Enable this only if all its connections use the
     *     same database, user and settings.
     */
    public record Pool(@DefaultValue("true") boolean enabled, String participant, boolean strict, boolean plainPool) {
        public static final Pool DEFAULT = new Pool(true, null, false, false);
    }

    /**
     * Binds the properties directly. Post-processors and advisors need this because they are created before the
     * properties bean.
     */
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
        return "ConcordatProperties" + httpNodes; // Omit the token and the signing keys.
    }
}
