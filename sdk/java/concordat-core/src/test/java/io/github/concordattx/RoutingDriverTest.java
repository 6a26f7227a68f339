package io.github.concordattx;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import java.lang.reflect.Proxy;
import java.sql.Connection;
import java.sql.SQLException;
import javax.sql.DataSource;
import org.junit.jupiter.api.Test;
import software.amazon.jdbc.plugin.readwritesplitting.AutoReadWriteSplittingPlugin;
import software.amazon.jdbc.plugin.readwritesplitting.AutoSimpleReadWriteSplittingPlugin;
import software.amazon.jdbc.plugin.readwritesplitting.GdbAutoReadWriteSplittingPlugin;
import software.amazon.jdbc.plugin.readwritesplitting.GdbAutoSimpleReadWriteSplittingPlugin;
import software.amazon.jdbc.plugin.readwritesplitting.ReadWriteSplittingPlugin;
import software.amazon.jdbc.plugin.readwritesplitting.SimpleReadWriteSplittingPlugin;

/** The AWS JDBC wrapper's connections report their plugins through isWrapperFor. */
class RoutingDriverTest {
    private final FakePostgres database = new FakePostgres();

    private DataSource poolWith(Class<?> plugin) {
        ClassLoader loader = getClass().getClassLoader();
        DataSource pool = FakePostgres.fake(DataSource.class, (_, _) -> {
            Connection connection = database.pool.getConnection();
            return Proxy.newProxyInstance(
                    loader,
                    new Class<?>[] {Connection.class},
                    (_, method, args) -> method.getName().equals("isWrapperFor")
                            ? ((Class<?>) args[0]).isAssignableFrom(plugin)
                            : method.invoke(connection, args));
        });
        return new ConcordatDataSource(pool).withPlainPool(true);
    }

    private static void read(DataSource source) throws SQLException {
        try (Connection connection = source.getConnection()) {
            connection.createStatement().execute("SELECT 1");
        }
    }

    private static void readInRun(DataSource source) throws SQLException {
        IncomingRequest request = Fixtures.incoming();
        try {
            request.run(() -> read(source));
        } finally {
            Fixtures.requestOf(request).close();
        }
    }

    @Test
    void aPluginThatRoutesStatementsIsRefusedOnlyInARun() throws SQLException {
        for (Class<?> plugin : new Class<?>[] {
            AutoReadWriteSplittingPlugin.class,
            AutoSimpleReadWriteSplittingPlugin.class,
            GdbAutoReadWriteSplittingPlugin.class,
            GdbAutoSimpleReadWriteSplittingPlugin.class
        }) {
            assertThatThrownBy(() -> readInRun(poolWith(plugin)))
                    .hasMessageContaining("ReadWriteSplittingPlugin moves")
                    .hasMessageEndingWith("[cannot-wrap]");
            read(poolWith(plugin));
        }
        assertThat(database.inUse).hasValue(0);
    }

    @Test
    void aPluginThatFollowsTheReadOnlyFlagIsAccepted() throws SQLException {
        readInRun(poolWith(ReadWriteSplittingPlugin.class));
        readInRun(poolWith(SimpleReadWriteSplittingPlugin.class));
        assertThat(database.trips).filteredOn(sql -> sql.contains("SELECT 1")).hasSize(2);
    }
}
