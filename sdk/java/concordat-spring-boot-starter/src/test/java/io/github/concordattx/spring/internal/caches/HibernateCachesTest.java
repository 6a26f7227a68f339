package io.github.concordattx.spring.internal.caches;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import io.github.concordattx.Concordat;
import io.github.concordattx.ConcordatDataSource;
import io.github.concordattx.TestMode;
import io.github.concordattx.Transaction;
import io.github.concordattx.spring.H2;
import jakarta.persistence.ElementCollection;
import jakarta.persistence.Entity;
import jakarta.persistence.EntityManager;
import jakarta.persistence.EntityManagerFactory;
import jakarta.persistence.Id;
import java.sql.Connection;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.function.Consumer;
import java.util.stream.Stream;
import javax.sql.DataSource;
import org.hibernate.Session;
import org.hibernate.SessionFactory;
import org.hibernate.annotations.Cache;
import org.hibernate.annotations.CacheConcurrencyStrategy;
import org.hibernate.stat.Statistics;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Named;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.TestInstance;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.MethodSource;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.orm.jpa.LocalContainerEntityManagerFactoryBean;
import org.springframework.orm.jpa.persistenceunit.PersistenceManagedTypes;
import org.springframework.orm.jpa.vendor.HibernateJpaVendorAdapter;

/** Tests Hibernate with a JCache provider that caches an entity, its collection and a query. */
@TestInstance(TestInstance.Lifecycle.PER_CLASS)
class HibernateCachesTest {
    @Entity(name = "account")
    @Cache(usage = CacheConcurrencyStrategy.READ_WRITE)
    static class Account {
        @Id
        int id = 1;

        String owner = "ann";

        @ElementCollection
        @Cache(usage = CacheConcurrencyStrategy.NONSTRICT_READ_WRITE)
        List<String> tags = new ArrayList<>(List.of("old"));
    }

    private static final String UNCHANGED = "ann [old] [ann]";

    private final DataSource source = ConcordatDataSource.ofAnyDatabase(new H2());
    private final EntityManagerFactory entities = start(source);
    private final Transaction transaction = new TestMode().client().transaction();

    private static EntityManagerFactory start(DataSource source) {
        LocalContainerEntityManagerFactoryBean factory = new LocalContainerEntityManagerFactoryBean();
        factory.setDataSource(source);
        factory.setManagedTypes(PersistenceManagedTypes.of(Account.class.getName()));
        factory.setJpaVendorAdapter(new HibernateJpaVendorAdapter());
        factory.setJpaPropertyMap(Map.of(
                "hibernate.hbm2ddl.auto", "create",
                "hibernate.generate_statistics", "true",
                "hibernate.cache.use_query_cache", "true",
                "hibernate.javax.cache.missing_cache_strategy", "create"));
        factory.afterPropertiesSet();
        return factory.getObject();
    }

    @AfterAll
    void stop() {
        entities.close();
    }

    @BeforeEach
    void fillTheCaches() {
        entities.runInTransaction(
                manager -> manager.createQuery("DELETE FROM account").executeUpdate());
        entities.runInTransaction(manager -> manager.persist(new Account()));
        assertThat(read()).isEqualTo(UNCHANGED);
    }

    private String read() {
        return entities.callInTransaction(manager -> {
            Account account = manager.find(Account.class, 1);
            List<String> owners = manager.createQuery("SELECT owner FROM account ORDER BY id", String.class)
                    .setHint("org.hibernate.cacheable", true)
                    .getResultList();
            return (account == null ? "none" : account.owner + " " + account.tags) + " " + owners;
        });
    }

    record Change(Consumer<EntityManager> work, String result) {}

    private static Named<Change> change(String result, Consumer<EntityManager> work) {
        return Named.of(result, new Change(work, result));
    }

    Stream<Named<Change>> changes() {
        Account second = new Account();
        second.id = 2;

        return Stream.of(
                change("bob [old] [bob]", manager -> manager.find(Account.class, 1).owner = "bob"),
                change(
                        "ann [old, new] [ann]",
                        manager -> manager.find(Account.class, 1).tags.add("new")),
                change("ann [old] [ann, ann]", manager -> manager.merge(second)),
                change("none []", manager -> manager.remove(manager.find(Account.class, 1))),
                change(
                        "eve [old] [eve]",
                        manager -> manager.createQuery("UPDATE account SET owner = 'eve'")
                                .executeUpdate()));
    }

    /** Makes a change in the current run, and checks that outside readers still see, and try to cache, the old rows. */
    private void makeUnseen(Change change) {
        entities.runInTransaction(change.work);
        assertThat(read()).isEqualTo(change.result);
        assertThat(Concordat.callOutside(this::read)).isEqualTo(UNCHANGED);
    }

    private void rollBack(Runnable work) {
        assertThatThrownBy(() -> transaction.run(() -> {
                    work.run();
                    throw new IllegalStateException("declined");
                }))
                .hasMessage("declined");
    }

    @ParameterizedTest
    @MethodSource("changes")
    void aChangeIsVisibleOnlyAfterTheCommit(Change change) {
        transaction.run(() -> makeUnseen(change));
        assertThat(read()).isEqualTo(change.result);
    }

    @ParameterizedTest
    @MethodSource("changes")
    void aRollbackLeavesNothing(Change change) {
        rollBack(() -> makeUnseen(change));
        assertThat(read()).isEqualTo(UNCHANGED);
    }

    @Test
    void aReadAfterPlainSqlFillsNoCache() {
        entities.unwrap(SessionFactory.class).getCache().evictAllRegions();
        rollBack(() -> {
            new JdbcTemplate(source).update("UPDATE account SET owner = 'ghost'");
            assertThat(read()).isEqualTo("ghost [old] [ghost]");
        });
        assertThat(read()).isEqualTo(UNCHANGED);
    }

    @Test
    void aSnapshotFromBeforeTheCommitFillsNoCache() {
        entities.runInTransaction(older -> {
            older.unwrap(Session.class)
                    .doWork(connection -> connection.setTransactionIsolation(Connection.TRANSACTION_REPEATABLE_READ));
            older.createNativeQuery("SELECT owner FROM account").getResultList();

            transaction.run(() -> entities.runInTransaction(manager -> manager.find(Account.class, 1).owner = "bob"));
            assertThat(older.find(Account.class, 1).owner).isEqualTo("ann");
        });
        assertThat(read()).isEqualTo("bob [old] [bob]");
    }

    @Test
    void theCacheWorksAgainAfterTheOutcome() {
        transaction.run(() -> entities.runInTransaction(manager -> manager.find(Account.class, 1).owner = "bob"));
        read();

        Statistics statistics = entities.unwrap(SessionFactory.class).getStatistics();
        statistics.clear();
        assertThat(read()).isEqualTo("bob [old] [bob]");
        assertThat(statistics.getPrepareStatementCount()).isZero();
    }
}
