package bench;

import io.github.concordattx.spring.ConcordatTransaction;
import java.util.Optional;
import javax.sql.DataSource;
import org.springframework.context.annotation.Profile;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.stereotype.Service;
import org.springframework.transaction.jta.JtaTransactionManager;
import org.springframework.transaction.support.TransactionOperations;
import org.springframework.transaction.support.TransactionTemplate;

/** The transfer: one UPDATE in each of two databases. */
@Service
@Profile("!sales & !warehouse")
public class Bank {
    private final JdbcTemplate source;
    private final JdbcTemplate target;
    /** Narayana's transaction. Concordat needs only its annotation, which has no effect with Narayana. */
    private final TransactionOperations jta;

    Bank(DataSource ledger1, DataSource ledger2, Optional<JtaTransactionManager> narayana) {
        source = new JdbcTemplate(ledger1);
        target = new JdbcTemplate(ledger2);
        jta = narayana.<TransactionOperations>map(TransactionTemplate::new)
                .orElse(TransactionOperations.withoutTransaction());
    }

    @ConcordatTransaction
    public void transfer(int account) {
        jta.executeWithoutResult(_ -> {
            source.update("UPDATE acct SET balance = balance - 1 WHERE id = ?", account);
            target.update("UPDATE acct SET balance = balance + 1 WHERE id = ?", account);
        });
    }
}
