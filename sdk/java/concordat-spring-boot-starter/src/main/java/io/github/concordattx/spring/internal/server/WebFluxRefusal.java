package io.github.concordattx.spring.internal.server;

import io.github.concordattx.Route;
import io.github.concordattx.spring.internal.support.ConcordatProperties;
import org.springframework.beans.factory.SmartInitializingSingleton;
import org.springframework.boot.autoconfigure.condition.ConditionalOnWebApplication;
import org.springframework.context.annotation.Configuration;
import org.springframework.util.Assert;

/**
 * Prevents a WebFlux server from starting unless it explicitly ignores transactions. The starter's filters do not run
 * in WebFlux, so the server would neither join nor refuse a transaction, and its work would commit on its own.
 */
@Configuration(proxyBeanMethods = false)
@ConditionalOnWebApplication(type = ConditionalOnWebApplication.Type.REACTIVE)
public final class WebFluxRefusal implements SmartInitializingSingleton {
    private final ConcordatProperties properties;

    WebFluxRefusal(ConcordatProperties properties) {
        this.properties = properties;
    }

    @Override
    public void afterSingletonsInstantiated() {
        Assert.state(
                properties.service().incoming() == Route.Incoming.IGNORE && !properties.acceptsTransactions(),
                "a WebFlux server cannot take part in transactions, so its work would commit independently. To take"
                        + " part, use Spring MVC: add spring-boot-starter-web, and set"
                        + " spring.main.web-application-type=servlet. In a gateway, or an application that only begins"
                        + " transactions, remove concordat.routes and set concordat.service.incoming=ignore; its"
                        + " routes' writes then commit independently [unsupported-framework]");
    }
}
