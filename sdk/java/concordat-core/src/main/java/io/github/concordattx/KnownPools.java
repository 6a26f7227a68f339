package io.github.concordattx;

import java.util.List;
import javax.sql.DataSource;

/**
 * Recognizes the data sources whose connections are all alike. A request uses only one connection of each, so a router
 * or a data source that sets a tenant would silently send later statements to the wrong place.
 */
final class KnownPools {
    /** Prefixes of the classes that implement getConnection. An application's subclass may override it. */
    private static final List<String> IMPLEMENTATIONS = List.of(
            "com.zaxxer.hikari.",
            "org.apache.tomcat.jdbc.pool.",
            "org.apache.tomcat.dbcp.",
            "org.apache.commons.dbcp2.",
            "com.alibaba.druid.pool.DruidDataSource",
            "com.mchange.v2.c3p0.",
            "io.agroal.pool.",
            "oracle.ucp.",
            "org.vibur.dbcp.",
            "org.postgresql.",
            "org.mariadb.jdbc.",
            "com.mysql.cj.",
            "org.h2.",
            "org.hsqldb.",
            "org.sqlite.",
            "org.springframework.jdbc.datasource.AbstractDriverBasedDataSource",
            "org.springframework.jdbc.datasource.embedded.");

    private KnownPools() {}

    static boolean contains(DataSource source) {
        try {
            String implementation = source.getClass()
                    .getMethod("getConnection")
                    .getDeclaringClass()
                    .getName();
            return IMPLEMENTATIONS.stream().anyMatch(implementation::startsWith);
        } catch (NoSuchMethodException e) {
            throw new LinkageError("every DataSource has getConnection", e);
        }
    }
}
