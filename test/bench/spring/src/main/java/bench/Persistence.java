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

/** Sets Hibernate up for two databases: with JTA, or with a transaction manager each, as docs/guides/from-jta.md does. */
@Configuration
class Persistence {
    /** By default, Hibernate would return its JTA connection to the pool after every statement. */
    private static final Map<String, String> FOR_NARAYANA = Map.of(
            "hibernate.transaction.jta.platform", "Narayana",
            "hibernate.connection.handling_mode", "DELAYED_ACQUISITION_AND_RELEASE_BEFORE_TRANSACTION_COMPLETION");

    private final boolean usesJta;

    Persistence(Environment environment) {
        usesJta = environment.matchesProfiles("narayana");
    }

    @Bean
    @Profile("!warehouse")
    LocalContainerEntityManagerFactoryBean sales(DataSource ledger1) {
        return unit("sales", ledger1, Entities.OF_SALES);
    }

    @Bean
    @Profile("!sales")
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
    @Profile("!narayana & !warehouse")
    JpaTransactionManager salesManager(@Qualifier("sales") EntityManagerFactory entities) {
        return new JpaTransactionManager(entities);
    }

    @Bean
    @Profile("!narayana & !sales")
    JpaTransactionManager warehouseManager(@Qualifier("warehouse") EntityManagerFactory entities) {
        return new JpaTransactionManager(entities);
    }
}
