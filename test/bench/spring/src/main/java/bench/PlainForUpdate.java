package bench;

import org.hibernate.resource.jdbc.spi.StatementInspector;

/** Rewrites Hibernate's locking clause, which Seata's AT mode cannot parse. */
public class PlainForUpdate implements StatementInspector {
    @Override
    public String inspect(String sql) {
        int clause = sql.indexOf(" for no key update");
        return clause < 0 ? sql : sql.substring(0, clause) + " for update";
    }
}
