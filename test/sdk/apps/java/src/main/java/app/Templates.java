package app;

import com.fasterxml.jackson.databind.JsonNode;
import io.github.concordattx.Action;
import io.github.concordattx.Concordat;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.FutureTask;
import javax.sql.DataSource;
import org.springframework.context.ApplicationContext;
import org.springframework.dao.support.DataAccessUtils;
import org.springframework.jdbc.core.ConnectionCallback;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.support.incrementer.MySQLMaxValueIncrementer;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.annotation.Propagation;
import org.springframework.transaction.event.TransactionPhase;
import org.springframework.transaction.interceptor.TransactionAspectSupport;
import org.springframework.transaction.support.DefaultTransactionDefinition;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.transaction.support.TransactionTemplate;
import org.springframework.util.Assert;

/** JdbcTemplate and TransactionTemplate. */
class Templates implements Access {
    final ApplicationContext context;
    private final Map<String, JdbcTemplate> jdbc = new HashMap<>();

    Templates(ApplicationContext context) {
        this.context = context;
        Main.NAMES.forEach(name -> jdbc.put(name, new JdbcTemplate(context.getBean(name, DataSource.class))));
        List.of("routed", "tenanted")
                .forEach(name -> jdbc.put(name, new JdbcTemplate(context.getBean(name, DataSource.class))));
    }

    @Override
    public DataSource pool(String db) {
        return jdbc.get(db).getDataSource();
    }

    @Override
    public <T> T withConnection(String db, Sql<T> callback) {
        boolean open = TransactionSynchronizationManager.isActualTransactionActive();
        ConnectionCallback<T> action = open ? callback::apply : callback::applyAndCommit;
        return jdbc.get(db).execute(action);
    }

    @Override
    public void add(String db, long row, long n) throws Exception {
        jdbc.get(db).update("UPDATE accounts SET balance = balance + ? WHERE id = ?", n, row);
    }

    @Override
    public void insert(String db, long row, long n) throws Exception {
        jdbc.get(db).update("INSERT INTO accounts VALUES (?, ?)", row, n);
    }

    @Override
    public Object read(String db, long row, boolean lock) throws Exception {
        return DataAccessUtils.singleResult(jdbc.get(db)
                .queryForList(
                        "SELECT balance FROM accounts WHERE id = ?" + (lock ? " FOR UPDATE" : ""), Long.class, row));
    }

    @Override
    public void begin(String db, Options options, String end, Action<Exception> steps) throws Exception {
        TransactionTemplate template = template(db, TransactionDefinition.PROPAGATION_NESTED);
        template.setIsolationLevel(options.isolation());
        template.setReadOnly(options.readOnly());
        if (end.equals("nothing")) { // The transaction stays bound to its thread, so that must not be used again.
            FutureTask<Void> task = new FutureTask<>(Concordat.propagate(() -> {
                template.getTransactionManager().getTransaction(template);
                steps.run();
                return null;
            }));
            new Thread(task).start();
            Script.await(task);
            return;
        }
        execute(template, end, steps);
    }

    private static void execute(TransactionTemplate template, String end, Action<Exception> steps) {
        template.executeWithoutResult(status -> {
            Script.unchecked(steps);
            if (end.equals("rollback")) {
                status.setRollbackOnly();
            }
        });
    }

    TransactionTemplate template(String db, int propagation) {
        return new TransactionTemplate(
                context.getBean(db + "Transactions", PlatformTransactionManager.class),
                new DefaultTransactionDefinition(propagation));
    }

    @Override
    public void step(JsonNode step, Action<Exception> steps) throws Exception {
        Spring.Annotated annotated = context.getBean(Spring.Annotated.class);
        switch (step.get("op").asText()) {
            case "after_commit" ->
                TransactionSynchronizationManager.registerSynchronization(new TransactionSynchronization() {
                    @Override
                    public void afterCommit() {
                        Script.unchecked(steps);
                    }
                });
            case "after_rollback" -> context.publishEvent(new Spring.Event(TransactionPhase.AFTER_ROLLBACK, steps));
            case "order" ->
                context.getBean(Orders.class).placeOrder(step.get("id").asLong());
            case "event" ->
                context.publishEvent(new Spring.Event(
                        TransactionPhase.valueOf(step.get("phase").asText()), steps));
            case "annotated" -> annotated.transaction(steps);
            case "requires_new" -> annotated.requiresNew(steps);
            case "propagation" -> {
                int mode = Propagation.valueOf(step.get("mode").asText()).value();
                String end = step.path("end").asText("commit");
                execute(template(step.get("db").asText(), mode), end, steps);
            }
            case "async" -> Script.await(annotated.async(steps));
            case "annotated_hold" -> annotated.holding(steps);
            case "expect_tenant" ->
                Assert.state(step.get("name").asText().equals(Tenants.CURRENT.get()), "wrong tenant");
            case "tenant" -> Tenants.as(step.get("name").asText(), steps);
            case "annotated_read_committed" -> annotated.readCommitted(steps);
            case "annotated_retry" -> annotated.retried(steps);
            case "annotated_rollback" ->
                annotated.transaction(() -> {
                    steps.run();
                    TransactionAspectSupport.currentTransactionStatus().setRollbackOnly();
                });
            case "not_supported" -> annotated.notSupported(steps);
            case "read_only" -> annotated.readOnly(steps);
            case "cached" -> annotated.cached(step.get("row").asLong(), steps);
            case "evict" -> annotated.evict(step.get("row").asLong());
            case "next_id" ->
                new MySQLMaxValueIncrementer(pool("a"), step.get("table").asText(), "n").nextLongValue();
            default -> Access.super.step(step, steps);
        }
    }
}
