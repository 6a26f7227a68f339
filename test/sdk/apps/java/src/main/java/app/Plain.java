package app;

import com.zaxxer.hikari.HikariDataSource;
import io.github.concordattx.Concordat;
import io.github.concordattx.ConcordatDataSource;
import io.github.concordattx.Isolation;
import io.github.concordattx.Route;
import io.github.concordattx.SigningKeys;
import io.github.concordattx.http.ConcordatHttpClient;
import io.github.concordattx.servlet.ConcordatFilter;
import jakarta.servlet.ServletContext;
import jakarta.servlet.http.HttpServlet;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;
import java.net.http.HttpClient;
import java.net.http.HttpResponse;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.logging.Logger;
import javax.sql.DataSource;
import org.apache.catalina.startup.Tomcat;

/** The core alone: JDBC, a servlet and java.net.http. */
@SuppressWarnings("serial")
final class Plain extends HttpServlet {
    private final List<HikariDataSource> pools = new ArrayList<>();
    private final Map<String, DataSource> sources = new HashMap<>();
    private final HttpClient http = new ConcordatHttpClient(Script.HTTP);
    private final Variant variant = new Variant(Concordat.fromEnvironment(), new Jdbc(sources::get), via -> this::post);

    private Plain() {
        for (String name : Main.NAMES) {
            HikariDataSource pool = Main.pool(name);
            pools.add(pool);
            sources.put(
                    name,
                    new ConcordatDataSource(pool)
                            .withParticipant(Main.participant(name))
                            .withStrict(name.equals("strict")));
        }
        sources.put("druid", new ConcordatDataSource(Main.druid("a")).withParticipant(Main.participant("a")));
    }

    static void start() throws Exception {
        System.setProperty("slf4j.provider", "org.slf4j.helpers.NOP_FallbackServiceProvider");
        Logger.getLogger("")
                .getHandlers()[0]
                .setFilter(record -> !record.getLoggerName().matches(".*(catalina|concordat).*"));
        Plain plain = new Plain();
        Tomcat tomcat = new Tomcat();
        tomcat.setBaseDir(".");
        tomcat.setPort(Integer.parseInt(System.getenv("PORT")));
        tomcat.getConnector().setProperty("address", "127.0.0.1");
        tomcat.getConnector().setProperty("maxThreads", "400");
        tomcat.addContext("", null).addServletContainerInitializer((classes, context) -> plain.register(context), null);
        tomcat.start();
        Runtime.getRuntime().addShutdownHook(new Thread(() -> Script.unchecked(tomcat::stop)));
        tomcat.getServer().await();
    }

    private void register(ServletContext context) {
        context.addFilter("concordat", new ConcordatFilter(SigningKeys.fromEnvironment(), Plain::route))
                .addMappingForUrlPatterns(null, false, "/*");
        context.addServlet("scripts", this).addMapping("/*");
    }

    private static Route route(HttpServletRequest request) {
        Route route = Route.DEFAULT.withMaxTimeout(Duration.ofSeconds(30));
        return switch (request.getRequestURI()) {
            case "/run" -> route.withAllowNoWork(true);
            case "/required" -> route.withIncoming(Route.Incoming.REQUIRE);
            case "/refused" -> route.withIncoming(Route.Incoming.REFUSE);
            case "/serializable" -> route.withIsolation(Isolation.SERIALIZABLE);
            default -> route;
        };
    }

    @Override
    protected void service(HttpServletRequest request, HttpServletResponse response) throws IOException {
        if (request.getRequestURI().equals("/pools")) {
            response.getWriter().write(Main.inUse(pools));
        } else {
            Script.serve(variant, request, response);
        }
    }

    private Variant.Response post(String url, String body) throws Exception {
        HttpResponse<String> response = Script.post(http, url, body);
        return new Variant.Response(response.statusCode(), response.body());
    }
}
