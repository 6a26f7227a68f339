package app;

import com.alibaba.druid.pool.DruidDataSource;
import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.json.JsonMapper;
import com.zaxxer.hikari.HikariDataSource;
import java.io.IOException;
import java.util.Collection;
import java.util.List;
import java.util.Optional;

/** The test application of test/sdk/README.md. */
public final class Main {
    static final JsonMapper JSON = new JsonMapper();
    static final String VARIANT = System.getenv("VARIANT");
    static final JsonNode POOLS = parse(System.getenv("POOLS"));
    static final List<String> NAMES = List.of("a", "b", "strict");

    private Main() {}

    public static void main(String[] args) throws Exception {
        if (VARIANT.startsWith("jdbc+")) {
            variable(Telemetry.ENDPOINT).ifPresent(Telemetry::installGlobally);
            Plain.start();
        } else {
            System.setProperty("concordat.service.read-waits", String.valueOf(READ_WAITS));
            Spring.start();
        }
    }

    /** One case starts the application without a key, which it must then declare. */
    static final boolean HAS_KEY = variable("CONCORDAT_SIGNING_KEYS").isPresent();

    static final boolean IS_BENCHMARK = variable("BENCHMARK").isPresent();

    static final boolean READ_WAITS = variable("NO_READ_WAITS").isEmpty();

    static Optional<String> variable(String name) {
        return Optional.ofNullable(System.getenv(name)).filter(value -> !value.isEmpty());
    }

    static String participant(String name) {
        String participant = POOLS.get(name).path("participant").asText("");
        return participant.isEmpty() ? null : participant;
    }

    static HikariDataSource pool(String name) {
        JsonNode p = POOLS.get(name);
        String kind = p.get("kind").asText();
        HikariDataSource pool = new HikariDataSource();
        pool.setJdbcUrl("jdbc:%s://%s:%s/%s"
                .formatted(
                        kind.equals("postgres") ? "postgresql" : kind,
                        p.get("host").asText(),
                        p.get("port").asText(),
                        p.get("database").asText()));
        pool.setUsername(p.get("user").asText());
        pool.setPassword(p.get("password").asText());
        pool.setMaximumPoolSize(p.get("size").asInt());
        pool.setMinimumIdle(1);
        if (kind.equals("mysql")) {
            pool.addDataSourceProperty("sslMode", "DISABLED");
            pool.addDataSourceProperty("allowPublicKeyRetrieval", "true");
            pool.addDataSourceProperty("rewriteBatchedStatements", String.valueOf(IS_BENCHMARK));
        }
        if (variable("MARIADB_REPLAY").isPresent()) { // The driver replays only with a failover URL.
            pool.setJdbcUrl(pool.getJdbcUrl().replace("://", ":sequential://") + "?transactionReplay=true");
        }
        if (p.path("pooler").asBoolean(false)) {
            pool.addDataSourceProperty("prepareThreshold", "0");
        }
        return pool;
    }

    /** On a loaded machine, loading the driver takes longer than a branch waits for a connection, and causes a retry. */
    static HikariDataSource startedPool(String name) {
        HikariDataSource pool = pool(name);
        Script.unchecked(() -> pool.getConnection().close());
        return pool;
    }

    /** A pool whose firewall rejects statements that it does not understand. It connects at its first use. */
    static DruidDataSource druid(String name) {
        DruidDataSource pool = new DruidDataSource();
        try (HikariDataSource settings = pool(name)) {
            pool.setUrl(settings.getJdbcUrl());
            pool.setUsername(settings.getUsername());
            pool.setPassword(settings.getPassword());
            pool.setConnectProperties(settings.getDataSourceProperties());
        }
        pool.setValidationQuery("SELECT 1");
        Script.unchecked(() -> pool.setFilters("stat,wall"));
        return pool;
    }

    static JsonNode parse(String text) {
        try {
            return JSON.readTree(text);
        } catch (IOException e) {
            throw new IllegalArgumentException(e);
        }
    }

    static String inUse(Collection<HikariDataSource> pools) {
        int n = pools.stream()
                .map(HikariDataSource::getHikariPoolMXBean)
                .mapToInt(pool -> pool == null ? 0 : pool.getActiveConnections())
                .sum();
        return "{\"in_use\": " + n + "}";
    }
}
