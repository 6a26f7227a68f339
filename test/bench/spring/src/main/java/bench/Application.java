package bench;

import com.arjuna.ats.arjuna.common.ObjectStoreEnvironmentBean;
import com.arjuna.ats.internal.arjuna.objectstore.jdbc.JDBCStore;
import com.arjuna.common.internal.util.propertyservice.BeanPopulator;
import com.zaxxer.hikari.HikariDataSource;
import io.agroal.api.AgroalDataSource;
import io.agroal.api.configuration.supplier.AgroalDataSourceConfigurationSupplier;
import io.agroal.narayana.NarayanaTransactionIntegration;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.net.Socket;
import java.nio.charset.StandardCharsets;
import java.sql.SQLException;
import java.util.Map;
import java.util.Optional;
import java.util.function.IntConsumer;
import javax.sql.DataSource;
import org.jboss.tm.XAResourceRecoveryRegistry;
import org.postgresql.xa.PGXADataSource;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.boot.ApplicationRunner;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Profile;
import org.springframework.transaction.jta.JtaTransactionManager;

/**
 * Runs transfers and checkouts, with the profile concordat, narayana or seata. It has both databases, unless the profile
 * sales or warehouse makes it one of two services. See spring.go, services.go and application.go.
 */
@SpringBootApplication
public class Application {
    private static final int POOL_SIZE = Integer.getInteger("bench.connections");

    public static void main(String[] args) {
        String store = System.getProperty("bench.store");
        if (store != null) {
            useJdbcStore(store);
        }

        SpringApplication.run(Application.class, args);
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

    /** Creates the pool of a database. */
    interface Pools {
        DataSource of(String name, String url) throws SQLException;
    }

    @Bean
    @Profile("concordat")
    Pools hikari() {
        return Application::hikariPool;
    }

    static DataSource hikariPool(String name, String url) {
        HikariDataSource pool = new HikariDataSource();
        pool.setPoolName(name);
        pool.setJdbcUrl(url);
        pool.setMaximumPoolSize(POOL_SIZE);
        return pool;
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
    @Profile("!warehouse")
    DataSource ledger1(Pools pools, @Value("${bench.ledger1}") String url) throws SQLException {
        return pools.of("ledger1", url);
    }

    @Bean
    @Profile("!sales")
    DataSource ledger2(Pools pools, @Value("${bench.ledger2}") String url) throws SQLException {
        return pools.of("ledger2", url);
    }

    @Bean
    @Profile("!warehouse")
    ApplicationRunner workers(
            Optional<Bank> bank, Shop shop, @Value("${bench.port}") int port, @Value("${bench.clients}") int threads) {
        Map<String, IntConsumer> transactions =
                Map.of("transfer", account -> bank.orElseThrow().transfer(account), "checkout", shop::checkout);
        return args -> {
            for (int i = 0; i < threads; i++) {
                new Thread(() -> work(transactions, port), "worker").start();
            }
        };
    }

    /** Answers each line of the benchmark with a line, and ends the process when the benchmark has gone. */
    private static void work(Map<String, IntConsumer> transactions, int port) {
        try (Socket socket = new Socket("127.0.0.2", port)) {
            var requests = new BufferedReader(new InputStreamReader(socket.getInputStream(), StandardCharsets.UTF_8));
            for (String request; (request = requests.readLine()) != null; ) {
                socket.getOutputStream().write((answer(transactions, request) + "\n").getBytes(StandardCharsets.UTF_8));
            }
        } catch (IOException e) {
            e.printStackTrace();
        }
        Runtime.getRuntime().halt(1);
    }

    private static String answer(Map<String, IntConsumer> transactions, String request) {
        try {
            String[] words = request.split(" ");
            transactions.get(words[0]).accept(Integer.parseInt(words[1]));
            return "committed";
        } catch (Exception e) {
            e.printStackTrace();
            return e.toString().replace('\n', ' ');
        }
    }
}
