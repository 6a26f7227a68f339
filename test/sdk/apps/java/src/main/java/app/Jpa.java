package app;

import com.fasterxml.jackson.databind.JsonNode;
import io.github.concordattx.Action;
import jakarta.persistence.EntityManager;
import jakarta.persistence.EntityManagerFactory;
import jakarta.persistence.LockModeType;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.function.Function;
import org.hibernate.Session;
import org.springframework.context.ApplicationContext;
import org.springframework.jdbc.datasource.DataSourceUtils;
import org.springframework.orm.jpa.SharedEntityManagerCreator;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.util.Assert;

/** JPA with Hibernate and Spring Data. Each operation joins or has a transaction. */
final class Jpa extends Templates {
    private final Map<String, EntityManager> entities = new HashMap<>();
    private final Accounts accounts;
    private final ThreadLocal<Map<String, Deque<EntityManager>>> separate = ThreadLocal.withInitial(HashMap::new);

    Jpa(ApplicationContext context) {
        super(context);
        for (String db : List.of("a", "b")) {
            entities.put(
                    db,
                    SharedEntityManagerCreator.createSharedEntityManager(
                            context.getBean(db + "Entities", EntityManagerFactory.class)));
        }
        accounts = context.getBean(Accounts.class);
    }

    /** Returns the entity managers that this thread has opened itself, the innermost first. */
    private Deque<EntityManager> separate(String db) {
        return separate.get().computeIfAbsent(db, name -> new ArrayDeque<>());
    }

    @Override
    public <T> T withConnection(String db, Sql<T> callback) {
        return separate(db).isEmpty()
                ? super.withConnection(db, callback)
                : separate(db).peek().unwrap(Session.class).doReturningWork(callback::apply);
    }

    @Override
    public void beginSeparate(String db, Options options, String end, Action<Exception> steps) throws Exception {
        Assert.isTrue(
                options.equals(Options.DEFAULT) && !end.equals("nothing"),
                "a separate entity manager only commits or rolls back");
        try (EntityManager em = entities.get(db).getEntityManagerFactory().createEntityManager()) {
            separate(db).push(em);
            try {
                em.getTransaction().begin();
                steps.run();
                if (end.equals("commit")) {
                    Assert.state(
                            !em.getTransaction().getRollbackOnly(), "an error has marked the transaction for rollback");
                    em.getTransaction().commit();
                }
            } finally {
                separate(db).pop();
                if (em.getTransaction().isActive()) {
                    em.getTransaction().rollback();
                }
            }
        }
    }

    @Override
    public void outer(String db, Action<Exception> steps) throws Exception {
        Access.withoutInnermost(separate(db), steps);
    }

    private <T> T transactional(String db, Function<EntityManager, T> work) {
        if (!separate(db).isEmpty()) {
            return work.apply(separate(db).peek());
        }
        return template(db, TransactionDefinition.PROPAGATION_REQUIRED).execute(status -> work.apply(entities.get(db)));
    }

    @Override
    public void add(String db, long row, long n) {
        if (db.equals("a") && separate(db).isEmpty()) {
            accounts.add(row, n);
            return;
        }
        transactional(
                db,
                em -> em.createQuery("UPDATE Account SET balance = balance + ?1 WHERE id = ?2")
                        .setParameter(1, n)
                        .setParameter(2, row)
                        .executeUpdate());
    }

    @Override
    public void insert(String db, long row, long n) {
        transactional(db, em -> {
            em.persist(new Account(row, n));
            em.flush();
            em.clear();
            return null;
        });
    }

    @Override
    public Object read(String db, long row, boolean lock) {
        return Objects.requireNonNullElse(separate(db).peek(), entities.get(db))
                .createQuery("SELECT a.balance FROM Account a WHERE a.id = ?1", Long.class)
                .setParameter(1, row)
                .setLockMode(lock ? LockModeType.PESSIMISTIC_WRITE : LockModeType.NONE)
                .getResultList()
                .stream()
                .findAny()
                .orElse(null);
    }

    /** JPA has no nested transactions, so an application sets a savepoint on the connection. */
    @Override
    public void begin(String db, Options options, String end, Action<Exception> steps) throws Exception {
        if (!separate(db).isEmpty()) {
            Jdbc.nest(withConnection(db, connection -> connection), end, steps);
        } else if (TransactionSynchronizationManager.hasResource(pool(db))) {
            Jdbc.nest(DataSourceUtils.getConnection(pool(db)), end, steps);
        } else {
            super.begin(db, options, end, steps);
        }
    }

    /** These steps use the persistence context, which open-in-view keeps for the whole request. */
    @Override
    public void step(JsonNode step, Action<Exception> steps) throws Exception {
        long row = step.path("row").asLong(0);
        switch (step.get("op").asText()) {
            case "load" -> accounts.findById(row);
            case "increment" -> transactional("a", em -> em.find(Account.class, row).balance++);
            case "synchronized" -> {
                synchronized (this) {
                    steps.run();
                }
            }
            case "ticket" -> transactional("a", em -> em.merge(new Ticket()));
            default -> super.step(step, steps);
        }
    }
}
