package io.github.concordattx;

import static org.assertj.core.api.Assertions.assertThatCode;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import io.agroal.api.AgroalDataSource;
import io.agroal.api.configuration.supplier.AgroalDataSourceConfigurationSupplier;
import io.agroal.api.transaction.TransactionIntegration;
import java.lang.reflect.Proxy;
import java.sql.SQLException;
import org.junit.jupiter.api.Test;

class AgroalTest {
    private static AgroalDataSource pool(TransactionIntegration integration) throws SQLException {
        return AgroalDataSource.from(new AgroalDataSourceConfigurationSupplier()
                .connectionPoolConfiguration(pool -> pool.maxSize(1)
                        .transactionIntegration(integration)
                        .connectionFactoryConfiguration(factory -> factory.jdbcUrl("jdbc:postgresql:unused"))));
    }

    @Test
    void aPoolWithATransactionManagerIsRefused() throws SQLException {
        TransactionIntegration manager = (TransactionIntegration) Proxy.newProxyInstance(
                getClass().getClassLoader(),
                new Class<?>[] {TransactionIntegration.class},
                (proxy, method, arguments) -> method.invoke(TransactionIntegration.none(), arguments));

        try (AgroalDataSource pool = pool(manager)) {
            assertThatThrownBy(() -> new ConcordatDataSource(pool))
                    .hasMessageContainingAll("belongs to JTA", "Quarkus");
        }
    }

    @Test
    void anOrdinaryPoolIsAccepted() throws SQLException {
        try (AgroalDataSource pool = pool(TransactionIntegration.none())) {
            assertThatCode(() -> new ConcordatDataSource(pool)).doesNotThrowAnyException();
        }
    }
}
