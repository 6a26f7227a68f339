package io.github.concordattx.spring;

import java.util.List;
import java.util.UUID;
import javax.sql.DataSource;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DriverManagerDataSource;

/** A fresh in-memory database that contains one table, {@code t}. */
public class H2 extends DriverManagerDataSource {
    @SuppressWarnings("this-escape") // The class cannot be final, because the starter proxies it.
    public H2() {
        super("jdbc:h2:mem:" + UUID.randomUUID() + ";DB_CLOSE_DELAY=-1");
        new JdbcTemplate(this).execute("CREATE TABLE t (v varchar(40) PRIMARY KEY)");
    }

    public static void insert(DataSource source, String value) {
        new JdbcTemplate(source).update("INSERT INTO t VALUES (?)", value);
    }

    public static List<String> rows(DataSource source) {
        return new JdbcTemplate(source).queryForList("SELECT v FROM t ORDER BY v", String.class);
    }
}
