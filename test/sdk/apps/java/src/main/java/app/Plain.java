package app;

import com.alibaba.druid.filter.FilterAdapter;
import com.alibaba.druid.pool.DruidDataSource;
import com.zaxxer.hikari.HikariDataSource;
import io.github.concordattx.Concordat;
import io.github.concordattx.ConcordatDataSource;
import io.github.concordattx.Route;
import io.github.concordattx.Service;
import io.github.concordattx.http.ConcordatHttpClient;
import io.github.concordattx.servlet.ConcordatFilter;
import jakarta.servlet.Filter;
import jakarta.servlet.ServletContext;
import jakarta.servlet.http.HttpServlet;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;
import java.net.http.HttpClient;
import java.net.http.HttpResponse;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.logging.Logger;
import javax.sql.DataSource;
import org.apache.catalina.startup.Tomcat;

/** The core alone: JDBC, a servlet and java.net.http. */
@SuppressWarnings("serial")
final class Plain extends HttpServlet {
    private static final String THREADS = Main.variable("THREADS").orElse("400");

    private final Service service = configure();
    private final List<HikariDataSource> pools = new ArrayList<>();
    private final Map<String, DataSource> sources = new ConcurrentHashMap<>();
    private final HttpClient http = new ConcordatHttpClient(Script.HTTP);
    private final Variant variant = new Variant(
            Concordat.fromEnvironment(),
            new Jdbc(name -> sources.computeIfAbsent(name, Plain::withProperties)),
            via -> Rpc.INSTANCE == null ? this::post : Rpc.INSTANCE::call);

    private Plain() {
        for (String name : Main.NAMES) {
            HikariDataSource pool = Main.startedPool(name);
            pools.add(pool);
            sources.put(
                    name,
                    new ConcordatDataSource(pool)
                            .withParticipant(Main.participant(name))
                            .withStrict(name.equals("strict")));
        }

        DruidDataSource hooked = Main.druid("a");
        hooked.setProxyFilters(List.of(new FilterAdapter() {}));
        sources.put("hooked", new ConcordatDataSource(hooked).withParticipant(Main.participant("a")));
        sources.put("druid", new ConcordatDataSource(Main.druid("a")).withParticipant(Main.participant("a")));
    }

    /**
     * Creates a pool with properties for the driver, from a name such as "b?autosave=always". A name that is a JDBC URL
     * gives a pool of one connection, with the user of "b".
     */
    private static DataSource withProperties(String name) {
        if (name.startsWith("jdbc:")) {
            HikariDataSource pool = Main.pool("b");
            pool.setJdbcUrl(name);
            pool.setMaximumPoolSize(1);
            return new ConcordatDataSource(pool).withParticipant(Main.participant("b"));
        }

        String[] parts = name.split("[?]", 2);
        HikariDataSource pool = Main.pool(parts[0]);
        pool.setJdbcUrl(pool.getJdbcUrl() + "?" + parts[1]);
        return new ConcordatDataSource(pool).withParticipant(Main.participant(parts[0]));
    }

    static void start() throws Exception {
        System.setProperty("slf4j.provider", "org.slf4j.helpers.NOP_FallbackServiceProvider");
        // The cases provoke thousands of errors. But one of them reads the warnings of the class Service.
        String silent = ".*catalina.*|io.github.concordattx";
        Logger.getLogger("")
                .getHandlers()[0]
                .setFilter(record -> !record.getLoggerName().matches(silent));
        Plain plain = new Plain();
        if (Rpc.INSTANCE != null) {
            Rpc.INSTANCE.start(plain.service, plain.variant, Integer.parseInt(THREADS));
        }
        Tomcat tomcat = new Tomcat();
        tomcat.setBaseDir(".");
        tomcat.setPort(Integer.parseInt(System.getenv("PORT")));
        tomcat.getConnector().setProperty("address", "127.0.0.1");
        tomcat.getConnector().setProperty("maxThreads", Rpc.INSTANCE == null ? THREADS : "400");
        tomcat.getConnector().setProperty("minSpareThreads", "1");
        tomcat.addContext("", null).addServletContainerInitializer((classes, context) -> plain.register(context), null);
        tomcat.start();
        Runtime.getRuntime().addShutdownHook(new Thread(() -> {
            plain.service.drain(Duration.ofSeconds(10));
            Script.unchecked(tomcat::stop);
            if (Rpc.INSTANCE != null) {
                plain.service.stop();
            }
        }));
        tomcat.getServer().await();
    }

    private static Service configure() {
        Service.Builder builder = Service.builder().threads(Integer.parseInt(THREADS));
        builder.requireKey(Main.HAS_KEY).readWaits(Main.READ_WAITS);
        Main.variable("SERVICE_NAME").ifPresent(builder::name);
        Main.variable("MAX_HOLDS").map(Integer::valueOf).ifPresent(builder::maxHolds);
        return builder.build();
    }

    static boolean isAuthorized(HttpServletRequest request) {
        return !request.getMethod().equals("OPTIONS") && "Bearer secret".equals(request.getHeader("Authorization"));
    }

    private void register(ServletContext context) {
        if (Rpc.INSTANCE != null) {
            context.addServlet("pools", this).addMapping("/pools");
            context.addServlet("gateway", new Rpc.Gateway()).addMapping("/*");
            return;
        }

        Filter security = (request, response, chain) -> {
            if (isAuthorized((HttpServletRequest) request)) {
                chain.doFilter(request, response);
            } else {
                ((HttpServletResponse) response).setStatus(401);
            }
        };
        context.addFilter("concordat-holds", ConcordatFilter.beforeSecurity(service, Plain::route))
                .addMappingForUrlPatterns(null, false, "/*");
        context.addFilter("security", security).addMappingForUrlPatterns(null, false, "/guarded");
        context.addFilter("concordat", new ConcordatFilter(service, Plain::route))
                .addMappingForUrlPatterns(null, false, "/*");
        context.addServlet("scripts", this).addMapping("/*", "/idle", "/default", "/required");
    }

    private static Route route(HttpServletRequest request) {
        return routeOf(request.getRequestURI());
    }

    static Route routeOf(String path) {
        Route route = Route.ACCEPT
                .withMaxTimeout(Duration.ofSeconds(30))
                .withDiscardDeclinedWrites(true)
                .withReadWaits(Main.READ_WAITS);
        return switch (path) {
            case "/run", "/idle", "/guarded", "/headers" -> route;
            case "/default" -> route.withDiscardDeclinedWrites(false);
            case "/required" -> route.withIncoming(Route.Incoming.REQUIRE);
            case "/ignored" -> route.withIncoming(Route.Incoming.IGNORE);
            case "/independent" -> route.withIndependent(true);
            case "/no_read_waits" -> route.withReadWaits(false);
            case "/serializable", "/repeatable-read", "/read-committed", "/read-uncommitted" ->
                route.withIsolation(Script.isolation(path.substring(1)));
            default -> null;
        };
    }

    @Override
    protected void service(HttpServletRequest request, HttpServletResponse response) throws IOException {
        if (request.getRequestURI().equals("/pools")) {
            response.getWriter().write(Main.inUse(pools));
        } else if (request.getRequestURI().matches("/headers|/ignored")) {
            Script.serveHeaders(request, response);
        } else {
            try {
                Script.serve(variant, request, response);
            } catch (Script.Thrown e) {
                ConcordatFilter.handlerFailed(request, e);
                response.getWriter().write(Script.Thrown.REPORT);
            }
        }
    }

    private Variant.Response post(String url, Map<String, String> headers, String body) throws Exception {
        HttpResponse<String> response = Script.post(http, url, headers, body);
        return new Variant.Response(response.statusCode(), response.body());
    }
}
