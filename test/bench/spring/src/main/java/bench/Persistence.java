package bench;

import jakarta.persistence.EntityManagerFactory;
import java.util.List;
import java.util.Map;
import javax.sql.DataSource;
import org.springframework.beans.factory.annotation.Qualifier;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.context.annotation.Profile;
import org.springframework.core.env.Environment;
import org.springframework.orm.jpa.JpaTransactionManager;
import org.springframework.orm.jpa.LocalContainerEntityManagerFactoryBean;
import org.springframework.orm.jpa.persistenceunit.PersistenceManagedTypes;
import org.springframework.orm.jpa.vendor.HibernateJpaVendorAdapter;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.jta.JtaTransactionManager;
import org.springframework.transaction.support.TransactionTemplate;

/** Sets Hibernate up for two databases: with JTA, or with a transaction manager each, as docs/guides/from-jta.md does. */
@Configuration
class Persistence {
    /** By default, Hibernate would return its JTA connection to the pool after every statement. */
    private static final Map<String, String> FOR_NARAYANA = Map.of(
            "hibernate.transaction.jta.platform", "Narayana",
            "hibernate.connection.handling_mode", "DELAYED_ACQUISITION_AND_RELEASE_BEFORE_TRANSACTION_COMPLETION");

    /** The transactions of the two persistence units. */
    record Transactions(TransactionTemplate sales, TransactionTemplate warehouse) {
        Transactions(PlatformTransactionManager sales, PlatformTransactionManager warehouse) {
            this(new TransactionTemplate(sales), new TransactionTemplate(warehouse));
        }
    }

    private final boolean usesJta;

    Persistence(Environment environment) {
        usesJta = environment.matchesProfiles("narayana");
    }

    @Bean
    LocalContainerEntityManagerFactoryBean sales(DataSource ledger1) {
        return unit("sales", ledger1, Entities.OF_SALES);
    }

    @Bean
    LocalContainerEntityManagerFactoryBean warehouse(DataSource ledger2) {
        return unit("warehouse", ledger2, Entities.OF_WAREHOUSE);
    }

    private LocalContainerEntityManagerFactoryBean unit(String name, DataSource pool, List<Class<?>> entities) {
        var unit = new LocalContainerEntityManagerFactoryBean();
        unit.setPersistenceUnitName(name);
        unit.setJpaVendorAdapter(new HibernateJpaVendorAdapter());
        unit.setManagedTypes(
                PersistenceManagedTypes.of(entities.stream().map(Class::getName).toArray(String[]::new)));
        if (usesJta) {
            unit.setJtaDataSource(pool);
            unit.setJpaPropertyMap(FOR_NARAYANA);
        } else {
            unit.setDataSource(pool);
        }
        return unit;
    }

    @Bean
    @Profile("concordat")
    JpaTransactionManager salesManager(@Qualifier("sales") EntityManagerFactory entities) {
        return new JpaTransactionManager(entities);
    }

    @Bean
    @Profile("concordat")
    JpaTransactionManager warehouseManager(@Qualifier("warehouse") EntityManagerFactory entities) {
        return new JpaTransactionManager(entities);
    }

    @Bean
    @Profile("concordat")
    Transactions localTransactions(JpaTransactionManager salesManager, JpaTransactionManager warehouseManager) {
        return new Transactions(salesManager, warehouseManager);
    }

    @Bean
    @Profile("narayana")
    Transactions jtaTransactions(JtaTransactionManager jta) {
        return new Transactions(jta, jta);
    }
}
