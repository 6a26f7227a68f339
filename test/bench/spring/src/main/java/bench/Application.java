package bench;

import com.arjuna.ats.arjuna.common.ObjectStoreEnvironmentBean;
import com.arjuna.ats.internal.arjuna.objectstore.jdbc.JDBCStore;
import com.arjuna.common.internal.util.propertyservice.BeanPopulator;
import com.zaxxer.hikari.HikariDataSource;
import io.agroal.api.AgroalDataSource;
import io.agroal.api.configuration.supplier.AgroalDataSourceConfigurationSupplier;
import io.agroal.narayana.NarayanaTransactionIntegration;
import io.github.concordattx.spring.ConcordatTransaction;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.lang.management.ManagementFactory;
import java.net.Socket;
import java.nio.charset.StandardCharsets;
import java.sql.SQLException;
import javax.sql.DataSource;
import org.jboss.tm.XAResourceRecoveryRegistry;
import org.postgresql.xa.PGXADataSource;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.boot.ApplicationRunner;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Profile;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.stereotype.Service;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.transaction.jta.JtaTransactionManager;

/** Transfers between two databases, with the profile concordat or narayana. See spring.go and application.go. */
@SpringBootApplication
public class Application {
    @Value("${bench.clients}")
    private int threads;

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
        pool.setMaximumPoolSize(Integer.parseInt(System.getenv("BENCH_CLIENTS")));
        pool.setAutoCommit(false); // Narayana commits itself

        // The default store has the transaction log. Narayana's other two stores stay in files, and a commit does not use them.
        var store = BeanPopulator.getDefaultInstance(ObjectStoreEnvironmentBean.class);
        store.setObjectStoreType(JDBCStore.class.getName());
        store.setJdbcDataSource(pool);
    }

    @Service
    public static class Bank {
        private final JdbcTemplate from;
        private final JdbcTemplate to;

        Bank(DataSource from, DataSource to) {
            this.from = new JdbcTemplate(from);
            this.to = new JdbcTemplate(to);
        }

        /** In each profile, only one of the annotations has an effect. */
        @ConcordatTransaction
        @Transactional
        public void transfer(int account, int reads) {
            read(from, account, reads);
            from.update("UPDATE acct SET balance = balance - 1 WHERE id = ?", account);
            read(to, account, reads);
            to.update("UPDATE acct SET balance = balance + 1 WHERE id = ?", account);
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
    @Profile("concordat")
    Pools hikari() {
        return (name, url) -> {
            HikariDataSource pool = new HikariDataSource();
            pool.setPoolName(name);
            pool.setJdbcUrl(url);
            pool.setMaximumPoolSize(threads);
            return pool;
        };
    }

    /** Narayana's starter recommends Agroal. */
    @Bean
    @Profile("narayana")
    Pools agroal(JtaTransactionManager jta, XAResourceRecoveryRegistry recovery) {
        return (name, url) -> AgroalDataSource.from(new AgroalDataSourceConfigurationSupplier()
                .connectionPoolConfiguration(pool -> pool.minSize(threads)
                        .maxSize(threads)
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
    DataSource from(Pools pools, @Value("${bench.from}") String url) throws SQLException {
        return pools.of("from", url);
    }

    @Bean
    DataSource to(Pools pools, @Value("${bench.to}") String url) throws SQLException {
        return pools.of("to", url);
    }

    @Bean
    ApplicationRunner workers(Bank bank, @Value("${bench.port}") int port) {
        return args -> {
            for (int i = 0; i < threads; i++) {
                new Thread(() -> work(bank, port), "worker").start();
            }
        };
    }

    /** Answers each line of the benchmark with a line, and ends the process when the benchmark has gone. */
    private static void work(Bank bank, int port) {
        try (Socket socket = new Socket("127.0.0.1", port)) {
            var requests = new BufferedReader(new InputStreamReader(socket.getInputStream(), StandardCharsets.UTF_8));
            for (String request; (request = requests.readLine()) != null; ) {
                socket.getOutputStream().write((answer(bank, request) + "\n").getBytes(StandardCharsets.UTF_8));
            }
        } catch (IOException e) {
            e.printStackTrace();
        }
        Runtime.getRuntime().halt(1);
    }

    private static String answer(Bank bank, String request) {
        if (request.equals("jit")) {
            return ManagementFactory.getCompilationMXBean().getTotalCompilationTime() + "ms";
        }
        try {
            String[] accountAndReads = request.split(" ");
            int reads = accountAndReads.length > 1 ? Integer.parseInt(accountAndReads[1]) : 0;
            bank.transfer(Integer.parseInt(accountAndReads[0]), reads);
            return "committed";
        } catch (RuntimeException e) {
            e.printStackTrace();
            return e.toString().replace('\n', ' ');
        }
    }
}
