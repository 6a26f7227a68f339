package bench;

import com.arjuna.ats.arjuna.common.ObjectStoreEnvironmentBean;
import com.arjuna.ats.internal.arjuna.objectstore.jdbc.JDBCStore;
import com.arjuna.common.internal.util.propertyservice.BeanPopulator;
import com.zaxxer.hikari.HikariDataSource;
import io.agroal.api.AgroalDataSource;
import io.agroal.api.configuration.supplier.AgroalDataSourceConfigurationSupplier;
import io.agroal.narayana.NarayanaTransactionIntegration;
import io.github.concordattx.spring.ConcordatTransaction;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.lang.management.ManagementFactory;
import java.net.Socket;
import java.nio.charset.StandardCharsets;
import java.sql.SQLException;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import javax.sql.DataSource;
import org.jboss.tm.XAResourceRecoveryRegistry;
import org.postgresql.xa.PGXADataSource;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.boot.ApplicationRunner;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.WebApplicationType;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.boot.autoconfigure.condition.ConditionalOnProperty;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Profile;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.transaction.jta.JtaTransactionManager;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RestController;

/** Transfers between databases, with the profile concordat, narayana or floor. See spring.go and application.go. */
@SpringBootApplication
public class Application {
    private static final int POOL_SIZE = Integer.getInteger("bench.connections");

    @Value("${bench.clients}")
    private int threads;

    public static void main(String[] args) {
        String store = System.getProperty("bench.store");
        if (store != null) {
            useJdbcStore(store);
        }

        SpringApplication application = new SpringApplication(Application.class);
        boolean isService = System.getenv("BENCH_SERVICE_PORT") != null;
        application.setWebApplicationType(isService ? WebApplicationType.SERVLET : WebApplicationType.NONE);
        application.run(args);
    }

    /** Makes Narayana keep its log in a database, where it survives the loss of the application's machine. */
    private static void useJdbcStore(String url) {
        HikariDataSource pool = new HikariDataSource();
        pool.setJdbcUrl(url);
        pool.setMaximumPoolSize(POOL_SIZE);
        pool.setAutoCommit(false); // Narayana commits itself

        // The default store has the transaction log. Narayana's other two stores stay in files, and a commit does not use them.
        var store = BeanPopulator.getDefaultInstance(ObjectStoreEnvironmentBean.class);
        store.setObjectStoreType(JDBCStore.class.getName());
        store.setJdbcDataSource(pool);
    }

    /** What the application does for a request of the benchmark. */
    interface Transfers {
        String WITHDRAW = "UPDATE acct SET balance = balance - 1 WHERE id = ?";
        String DEPOSIT = "UPDATE acct SET balance = balance + 1 WHERE id = ?";

        void transfer(int account, int databases, int reads) throws Exception;
    }

    @RestController
    @Profile("!floor")
    public static class Bank implements Transfers {
        private final List<JdbcTemplate> ledgers;

        Bank(Map<String, DataSource> poolsByName) {
            ledgers = new TreeMap<>(poolsByName)
                    .values().stream().map(JdbcTemplate::new).toList();
        }

        /** In each profile, only one of the annotations has an effect. */
        @Override
        @ConcordatTransaction
        @Transactional
        public void transfer(int account, int databases, int reads) {
            for (int i = 0; i < databases; i++) {
                read(ledgers.get(i), account, reads);
                ledgers.get(i).update(i % 2 == 0 ? WITHDRAW : DEPOSIT, account);
            }
        }

        /** The parameter response tells Spring that the empty response is complete. */
        @PostMapping("/deposit")
        public void deposit(HttpServletRequest request, HttpServletResponse response) {
            ledgers.get(1).update(DEPOSIT, Integer.parseInt(request.getQueryString()));
        }

        private static void read(JdbcTemplate ledger, int firstAccount, int count) {
            for (int i = 0; i < count; i++) {
                ledger.queryForList("SELECT balance FROM acct WHERE id = ?", Long.class, firstAccount + i);
            }
        }
    }

    /** Creates the pool of a database. */
    interface Pools {
        DataSource of(String name, String url) throws SQLException;
    }

    @Bean
    @Profile("!narayana")
    Pools hikari() {
        return (name, url) -> {
            HikariDataSource pool = new HikariDataSource();
            pool.setPoolName(name);
            pool.setJdbcUrl(url);
            pool.setMaximumPoolSize(POOL_SIZE);
            return pool;
        };
    }

    /** Narayana's starter recommends Agroal. */
    @Bean
    @Profile("narayana")
    Pools agroal(JtaTransactionManager jta, XAResourceRecoveryRegistry recovery) {
        return (name, url) -> AgroalDataSource.from(new AgroalDataSourceConfigurationSupplier()
                .connectionPoolConfiguration(pool -> pool.minSize(POOL_SIZE)
                        .maxSize(POOL_SIZE)
                        .transactionIntegration(new NarayanaTransactionIntegration(
                                jta.getTransactionManager(),
                                jta.getTransactionSynchronizationRegistry(),
                                name,
                                false,
                                recovery))
                        .connectionFactoryConfiguration(factory -> factory.connectionProviderClass(PGXADataSource.class)
                                .jdbcUrl(url))));
    }

    @Bean
    DataSource ledger1(Pools pools, @Value("${bench.ledger1}") String url) throws SQLException {
        return pools.of("ledger1", url);
    }

    @Bean
    DataSource ledger2(Pools pools, @Value("${bench.ledger2}") String url) throws SQLException {
        return pools.of("ledger2", url);
    }

    @Bean
    @ConditionalOnProperty("bench.ledger3")
    DataSource ledger3(Pools pools, @Value("${bench.ledger3}") String url) throws SQLException {
        return pools.of("ledger3", url);
    }

    @Bean
    @ConditionalOnProperty("bench.ledger4")
    DataSource ledger4(Pools pools, @Value("${bench.ledger4}") String url) throws SQLException {
        return pools.of("ledger4", url);
    }

    @Bean
    ApplicationRunner workers(Transfers bank, @Value("${bench.port}") int port) {
        return args -> {
            for (int i = 0; i < threads; i++) {
                new Thread(() -> work(bank, port), "worker").start();
            }
        };
    }

    /** Answers each line of the benchmark with a line, and ends the process when the benchmark has gone. */
    private static void work(Transfers bank, int port) {
        try (Socket socket = new Socket("127.0.0.2", port)) {
            var requests = new BufferedReader(new InputStreamReader(socket.getInputStream(), StandardCharsets.UTF_8));
            for (String request; (request = requests.readLine()) != null; ) {
                socket.getOutputStream().write((answer(bank, request) + "\n").getBytes(StandardCharsets.UTF_8));
            }
        } catch (IOException e) {
            e.printStackTrace();
        }
        Runtime.getRuntime().halt(1);
    }

    private static String answer(Transfers bank, String request) {
        if (request.equals("jit")) {
            return ManagementFactory.getCompilationMXBean().getTotalCompilationTime() + "ms";
        }
        try {
            String[] numbers = request.split(" ");
            bank.transfer(Integer.parseInt(numbers[0]), Integer.parseInt(numbers[1]), Integer.parseInt(numbers[2]));
            return "committed";
        } catch (Exception e) {
            e.printStackTrace();
            return e.toString().replace('\n', ' ');
        }
    }
}
