package io.github.concordattx.spring;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import io.github.concordattx.Callers;
import io.github.concordattx.Concordat;
import io.github.concordattx.IncomingRequest;
import io.github.concordattx.OutgoingCall;
import io.github.concordattx.Route;
import io.github.concordattx.Service;
import io.github.concordattx.grpc.ConcordatGrpc;
import java.io.IOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.util.List;
import java.util.function.BooleanSupplier;
import org.apache.dubbo.config.annotation.DubboReference;
import org.apache.dubbo.config.annotation.DubboService;
import org.apache.dubbo.config.spring.context.annotation.EnableDubbo;
import org.junit.jupiter.api.Test;
import org.springframework.boot.autoconfigure.AutoConfigurations;
import org.springframework.boot.test.context.runner.ApplicationContextRunner;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;

/** Tests the Dubbo and gRPC auto-configuration without a web server. The suite in test/sdk tests the adapters. */
class RpcTest {
    /** 127.0.0.1 as an integer. Given the dotted form, Dubbo would use the other network interfaces instead. */
    private static final String LOOPBACK = "2130706433";

    private static final String KEY = "concordat.signing-keys=" + "k".repeat(32);

    private final ApplicationContextRunner runner = new ApplicationContextRunner()
            .withConfiguration(AutoConfigurations.of(ConcordatAutoConfiguration.class))
            .withPropertyValues(
                    "concordat.routes[0].paths=/" + Orders.class.getName() + "/create*",
                    "concordat.routes[0].incoming=accept");

    public interface Orders {
        default boolean create() {
            return Concordat.inTransaction();
        }

        default boolean delete() {
            return Concordat.inTransaction();
        }
    }

    public interface Maps {
        default boolean find() {
            return Concordat.inTransaction();
        }
    }

    public interface Prices {
        default boolean cachedByConsumer() {
            return Concordat.inTransaction();
        }

        default boolean cachedByProvider() {
            return Concordat.inTransaction();
        }

        default boolean fresh() {
            return Concordat.inTransaction();
        }
    }

    public static class Provider implements Orders, Maps, Prices {}

    @Configuration(proxyBeanMethods = false)
    @EnableDubbo(scanBasePackages = "none")
    static class Application {
        @DubboReference(url = "dubbo://" + LOOPBACK + ":${dubbo.protocol.port}", check = false, timeout = 60_000)
        Orders orders;

        @DubboReference(url = "dubbo://" + LOOPBACK + ":${dubbo.protocol.port}", check = false, timeout = 60_000)
        Maps maps;

        @DubboReference(
                url = "dubbo://" + LOOPBACK + ":${dubbo.protocol.port}",
                check = false,
                timeout = 60_000,
                parameters = {"cachedByConsumer.cache", "lru"})
        Prices prices;

        @Bean
        @DubboService(
                interfaceClass = Prices.class,
                parameters = {"cachedByProvider.cache", "lru"})
        Provider pricesProvider() {
            return new Provider();
        }

        @Bean
        @DubboService(interfaceClass = Orders.class)
        Provider ordersProvider() {
            return new Provider();
        }

        @Bean
        @DubboService(interfaceClass = Maps.class)
        Provider mapsProvider() {
            return new Provider();
        }
    }

    private ApplicationContextRunner withDubbo() throws IOException {
        try (ServerSocket free = new ServerSocket(0, 0, InetAddress.getLoopbackAddress())) {
            return runner.withUserConfiguration(Application.class)
                    .withSystemProperties("dubbo.service.shutdown.wait=100")
                    .withPropertyValues(
                            "dubbo.application.name=shop",
                            "dubbo.application.qos-enable=false",
                            "dubbo.application.enable-file-cache=false",
                            "dubbo.application.register-mode=interface",
                            "dubbo.registry.address=N/A",
                            "dubbo.protocol.name=dubbo",
                            "dubbo.protocol.host=" + LOOPBACK,
                            "dubbo.protocol.port=" + free.getLocalPort());
        }
    }

    @Test
    void dubboHasTheRoutesAndExclusionsOfTheProperties() throws IOException {
        OutgoingCall.registerClient();
        withDubbo()
                .withPropertyValues(KEY, "concordat.excluded-clients=" + Maps.class.getName())
                .withPropertyValues("concordat.destinations=" + Orders.class.getName())
                .run(context -> {
                    Application application = context.getBean(Application.class);
                    assertThat(application.orders.create()).isFalse();

                    failureOf(() -> {
                        assertThat(application.orders.create()).isTrue();
                        assertThat(application.maps.find()).isFalse();
                        assertThatThrownBy(application.orders::delete)
                                .hasMessageContainingAll(Orders.class.getName() + "/delete", "concordat.routes");
                    });

                    assertThat(failureOf(() -> assertThatThrownBy(application.prices::fresh)))
                            .contains(Prices.class.getName(), "concordat.destinations");
                    assertThat(application.prices.fresh()).isFalse();
                });
    }

    /** Returns why the run cannot commit, or null. */
    private static String failureOf(Runnable handler) throws Service.Answered {
        String header = Callers.header("POST");
        IncomingRequest request = Callers.SERVICE.join(
                Route.ACCEPT, "POST", "/", name -> name.equals(OutgoingCall.TRANSACTION) ? List.of(header) : List.of());
        request.run(handler::run);
        return request.finish(200).text();
    }

    @Test
    void dubboCachesNoResultOfARun() throws IOException {
        OutgoingCall.registerClient();
        withDubbo()
                .withPropertyValues(KEY, "concordat.service.incoming=accept", "concordat.destinations=io.github.*")
                .run(context -> {
                    Prices prices = context.getBean(Application.class).prices;
                    for (BooleanSupplier cached :
                            List.<BooleanSupplier>of(prices::cachedByConsumer, prices::cachedByProvider)) {
                        assertThat(failureOf(() -> assertThatThrownBy(cached::getAsBoolean)))
                                .contains("cache option");
                        assertThat(cached.getAsBoolean()).isFalse();
                    }
                    assertThat(failureOf(() -> assertThat(prices.fresh()).isTrue()))
                            .isNull();
                });
    }

    @Test
    void aDubboProviderDoesNotStartWithoutAKey() throws IOException {
        withDubbo().run(context -> assertThat(context).getFailure().hasMessageEndingWith("[no-signing-key]"));
    }

    @Test
    void aMisspelledInterfaceStopsTheStart() {
        runner.withPropertyValues("concordat.excluded-clients=com.example.Mpas")
                .run(context -> assertThat(context).getFailure().hasMessageContaining("com.example.Mpas"));
    }

    @Test
    void onTheClassPathTheyNeedNoKeyUntilAServerAsks() {
        runner.run(context -> {
            assertThat(context).hasNotFailed();
            assertThatThrownBy(() -> context.getBean(ConcordatGrpc.class)).hasMessageEndingWith("[no-signing-key]");
        });
        runner.withPropertyValues(KEY)
                .run(context -> assertThat(context.getBean(ConcordatGrpc.class)
                                .holdsService()
                                .getMethods())
                        .hasSize(1));
    }
}
