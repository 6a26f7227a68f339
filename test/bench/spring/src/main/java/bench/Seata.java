package bench;

import org.apache.seata.core.context.RootContext;
import org.apache.seata.core.model.BranchType;
import org.apache.seata.integration.http.JakartaSeataWebMvcConfigurer;
import org.apache.seata.rm.datasource.DataSourceProxy;
import org.apache.seata.rm.datasource.xa.DataSourceProxyXA;
import org.apache.seata.spring.annotation.GlobalTransactionScanner;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.boot.restclient.RestClientCustomizer;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.context.annotation.Profile;
import org.springframework.core.env.Environment;
import org.springframework.web.servlet.config.annotation.WebMvcConfigurer;

/** Sets Seata up as its starter would. Its settings are in file.conf and registry.conf. */
@Configuration
@Profile("seata")
class Seata {
    @Bean
    static GlobalTransactionScanner globalTransactions(Environment environment) {
        return new GlobalTransactionScanner(environment.getRequiredProperty("spring.application.name"), "shop");
    }

    @Bean
    Application.Pools proxies(@Value("${bench.mode}") BranchType mode) {
        return switch (mode) {
            case XA -> (name, url) -> new DataSourceProxyXA(Application.hikariPool(name, url));
            case AT -> (name, url) -> new DataSourceProxy(Application.hikariPool(name, url));
            default -> throw new IllegalArgumentException("bench.mode must be XA or AT");
        };
    }

    @Bean
    RestClientCustomizer sendTransaction() {
        return builder ->
                builder.requestInitializer(request -> request.getHeaders().set(RootContext.KEY_XID, RootContext.getXID()));
    }

    @Bean
    WebMvcConfigurer joinTransaction() {
        return new JakartaSeataWebMvcConfigurer();
    }
}
