package shop;

import static java.util.concurrent.CompletableFuture.runAsync;
import static java.util.concurrent.TimeUnit.HOURS;
import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.assertj.core.api.Assertions.catchThrowable;

import io.github.concordattx.Action;
import io.github.concordattx.Concordat;
import io.github.concordattx.ConcordatDataSource;
import io.github.concordattx.ConcordatException;
import io.github.concordattx.Isolation;
import io.github.concordattx.TestMode;
import io.github.concordattx.spring.ConcordatTestMode;
import io.github.concordattx.spring.H2;
import java.sql.Connection;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.Executor;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.ForkJoinPool;
import java.util.concurrent.ForkJoinTask;
import java.util.concurrent.Future;
import java.util.concurrent.FutureTask;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Consumer;
import java.util.function.Function;
import java.util.function.Supplier;
import java.util.logging.Level;
import java.util.logging.LogRecord;
import java.util.logging.Logger;
import java.util.stream.IntStream;
import java.util.stream.Stream;
import javax.sql.DataSource;
import org.h2.jdbc.JdbcConnection;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.TestInstance;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.MethodSource;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.task.ThreadPoolTaskSchedulerBuilder;
import org.springframework.cloud.client.circuitbreaker.CircuitBreaker;
import org.springframework.cloud.client.circuitbreaker.CircuitBreakerFactory;
import org.springframework.cloud.client.circuitbreaker.ConfigBuilder;
import org.springframework.context.ApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.context.annotation.Lazy;
import org.springframework.core.task.SimpleAsyncTaskExecutor;
import org.springframework.core.task.TaskDecorator;
import org.springframework.core.task.VirtualThreadTaskExecutor;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.scheduling.annotation.Async;
import org.springframework.scheduling.annotation.AsyncConfigurer;
import org.springframework.scheduling.annotation.EnableAsync;
import org.springframework.scheduling.concurrent.ThreadPoolTaskExecutor;
import org.springframework.scheduling.concurrent.ThreadPoolTaskScheduler;
import org.springframework.test.context.junit.jupiter.SpringJUnitConfig;
import reactor.core.publisher.Flux;
import reactor.core.publisher.Mono;
import reactor.core.scheduler.Schedulers;

/**
 * Tests the rule for a task that a run hands over without its context, with one table of the ways to do so. The test is
 * not in the library's package, because the comparison of stacks considers only the application's code.
 */
@SpringJUnitConfig
@ConcordatTestMode
@TestInstance(TestInstance.Lifecycle.PER_CLASS)
public class HandOversTest {
    /** What happens to a write that a run hands over. */
    enum Write {
        /** It is refused, and the run fails. */
        REFUSED,
        /** It commits, and the run fails. */
        NOTICED,
        /** Only a strict data source refuses it. */
        UNSEEN
    }

    /** Executes a statement on another thread, and waits for it. */
    interface Way {
        void execute(String sql) throws Exception;
    }

    record Row(String name, Write write, Way way) {
        @Override
        public String toString() {
            return name;
        }
    }

    Stream<Row> table() {
        return Stream.of(
                new Row(
                        "an executor bean",
                        Write.REFUSED,
                        sql -> runAsync(() -> execute(sql), bean("pooled")).join()),
                new Row(
                        "a task object on a bean",
                        Write.REFUSED,
                        sql -> runAsync(new Task(sql), bean("pooled")).join()),
                new Row(
                        "the common pool as a bean",
                        Write.REFUSED,
                        sql -> runAsync(() -> execute(sql), bean("common")).join()),
                new Row(
                        "@Async on a pool",
                        Write.REFUSED,
                        sql -> audit.onPool(() -> execute(sql)).join()),
                new Row(
                        "@Async on virtual threads",
                        Write.REFUSED,
                        sql -> audit.onVirtualThread(() -> execute(sql)).join()),
                new Row(
                        "@Async on an AsyncConfigurer's pool",
                        Write.REFUSED,
                        sql -> audit.byDefault(() -> execute(sql)).join()),
                new Row("a stage after a bean's task", Write.REFUSED, sql -> {
                    CompletableFuture<Void> chained = new CompletableFuture<>();
                    CompletableFuture<Void> stage =
                            runAsync(chained::join, bean("pooled")).thenRun(() -> execute(sql));
                    chained.complete(null);
                    stage.join();
                }),
                new Row(
                        "a new thread",
                        Write.REFUSED,
                        sql -> runAsync(() -> execute(sql), Thread.ofPlatform()::start)
                                .join()),
                new Row("a thread per task", Write.REFUSED, sql -> {
                    try (ExecutorService threads = Executors.newVirtualThreadPerTaskExecutor()) {
                        threads.submit(() -> execute(sql)).get();
                    }
                }),
                new Row(
                        "a new thread, and then a bean",
                        Write.REFUSED,
                        sql -> runAsync(
                                        () -> runAsync(() -> execute(sql), bean("pooled"))
                                                .join(),
                                        Thread::startVirtualThread)
                                .join()),
                new Row(
                        "subscribeOn",
                        Write.REFUSED,
                        sql -> Mono.fromRunnable(() -> execute(sql))
                                .subscribeOn(Schedulers.boundedElastic())
                                .block()),
                new Row(
                        "a parallel Flux",
                        Write.REFUSED,
                        sql -> Flux.just(sql)
                                .parallel()
                                .runOn(Schedulers.boundedElastic())
                                .doOnNext(each -> execute(each))
                                .sequential()
                                .blockLast()),
                new Row(
                        "a circuit breaker with a fallback",
                        Write.REFUSED,
                        sql -> breakers.create("seats").run(() -> execute(sql), _ -> false)),
                new Row("a parallel stream", Write.REFUSED, sql -> {
                    CompletableFuture<Void> done = new CompletableFuture<>();
                    Thread caller = Thread.currentThread();
                    IntStream.range(0, 2).parallel().forEach(_ -> {
                        if (Thread.currentThread().equals(caller)) {
                            done.join();
                        } else if (!done.isDone()) {
                            try {
                                execute(sql);
                            } finally {
                                done.complete(null);
                            }
                        }
                    });
                }),
                new Row(
                        "runAsync",
                        Write.NOTICED,
                        sql -> runAsync(() -> execute(sql)).join()),
                new Row(
                        "an executor in a field",
                        Write.NOTICED,
                        sql -> runAsync(() -> execute(sql), pool).join()),
                new Row("a pool that the run creates", Write.NOTICED, sql -> {
                    try (ExecutorService own = Executors.newFixedThreadPool(1)) {
                        own.submit(() -> execute(sql)).get();
                    }
                }),
                new Row(
                        "a method reference",
                        Write.NOTICED,
                        sql -> CompletableFuture.completedFuture(sql)
                                .thenAcceptAsync(this::send, pool)
                                .join()),
                new Row("an anonymous class", Write.NOTICED, sql -> {
                    Runnable task = new Runnable() {
                        @Override
                        public void run() {
                            execute(sql);
                        }
                    };
                    pool.submit(task).get();
                }),
                new Row("a task for each item", Write.NOTICED, sql -> {
                    CompletableFuture<Void> submitted = new CompletableFuture<>();
                    List<CompletableFuture<?>> tasks = new ArrayList<>();
                    List.of(sql).forEach(each -> tasks.add(submitted.thenRunAsync(() -> execute(each), pool)));
                    submitted.complete(null);
                    tasks.getFirst().join();
                }),
                new Row("the application's own helper", Write.NOTICED, sql -> await(() -> execute(sql))),
                new Row("a task that writes during the run's statement", Write.NOTICED, sql -> {
                    CompletableFuture<Void> start = new CompletableFuture<>();
                    CompletableFuture<Void> task = start.thenRunAsync(() -> execute(sql), pool);
                    DURING_STATEMENT.set(() -> start.complete(null) && task.join() == null);
                    execute("SELECT meanwhile()");
                }),
                new Row("a task that writes during the run's outside work", Write.NOTICED, sql -> {
                    CompletableFuture<Void> start = new CompletableFuture<>();
                    CompletableFuture<Void> task = start.thenRunAsync(() -> execute(sql), pool);
                    Concordat.callOutside(() -> start.complete(null) && task.join() == null);
                }),
                new Row("the fallback of orTimeout", Write.NOTICED, sql -> {
                    CompletableFuture<Boolean> slow = new CompletableFuture<>();
                    CompletableFuture<Boolean> fallback = slow.exceptionally(_ -> execute(sql));
                    assertThat(slow.orTimeout(1, MILLISECONDS)).isSameAs(slow);
                    fallback.get(1, HOURS);
                }),
                new Row(
                        "an operator after a client's response",
                        Write.NOTICED,
                        sql -> Mono.<String>create(response -> pool.execute(() -> response.success(sql)))
                                .publishOn(Schedulers.boundedElastic())
                                .map(body -> execute(body))
                                .block()),
                new Row(
                        "a task object in a field's executor",
                        Write.UNSEEN,
                        sql -> runAsync(new Task(sql), pool).join()));
    }

    private static final String INSERT = "INSERT INTO t VALUES (random_uuid())";
    private static final String READ = "SELECT count(*) FROM t WHERE v <> 'insert'";
    private static final ThreadLocal<Supplier<Boolean>> DURING_STATEMENT = new ThreadLocal<>();
    private static final Logger LOG = Logger.getLogger("io.github.concordattx");

    static class Audit {
        @Async("pooled")
        public CompletableFuture<Void> onPool(Runnable work) {
            return runAsync(work, Runnable::run);
        }

        @Async("virtual")
        public CompletableFuture<Void> onVirtualThread(Runnable work) {
            return runAsync(work, Runnable::run);
        }

        @Async
        public CompletableFuture<Void> byDefault(Runnable work) {
            return runAsync(work, Runnable::run);
        }
    }

    static class Breakers extends CircuitBreakerFactory<Object, ConfigBuilder<Object>> {
        private final Executor threads = Executors.newCachedThreadPool();

        @Override
        public CircuitBreaker create(String id) {
            return new CircuitBreaker() {
                @Override
                public <T> T run(Supplier<T> work, Function<Throwable, T> fallback) {
                    return CompletableFuture.supplyAsync(work, threads)
                            .exceptionally(fallback)
                            .join();
                }
            };
        }

        @Override
        protected ConfigBuilder<Object> configBuilder(String id) {
            return Object::new;
        }

        @Override
        public void configureDefault(Function<String, Object> configuration) {}
    }

    @Configuration(proxyBeanMethods = false)
    @EnableAsync
    static class Beans implements AsyncConfigurer {
        @Override
        public Executor getAsyncExecutor() {
            return Executors.newCachedThreadPool();
        }

        @Bean
        DataSource dataSource() {
            H2 database = new H2();
            new JdbcTemplate(database).execute("CREATE ALIAS add_row FOR 'shop.HandOversTest.addRow'");
            new JdbcTemplate(database).execute("CREATE ALIAS meanwhile FOR 'shop.HandOversTest.meanwhile'");
            return database;
        }

        @Bean
        Audit audit() {
            return new Audit();
        }

        @Bean
        @Lazy
        Mailer mailer(ThreadPoolTaskExecutor pooled) {
            return new Mailer(pooled);
        }

        @Bean
        Breakers breakers() {
            return new Breakers();
        }

        @Bean
        ThreadPoolTaskExecutor pooled() {
            return new ThreadPoolTaskExecutor();
        }

        @Bean
        VirtualThreadTaskExecutor virtual() {
            return new VirtualThreadTaskExecutor();
        }

        @Bean
        SimpleAsyncTaskExecutor simple() {
            return new SimpleAsyncTaskExecutor();
        }

        @Bean(destroyMethod = "")
        Executor common() {
            return ForkJoinPool.commonPool();
        }
    }

    private final class Task implements Runnable {
        private final String sql;

        Task(String sql) {
            this.sql = sql;
        }

        @Override
        public void run() {
            execute(sql);
        }
    }

    private final ExecutorService pool = Executors.newCachedThreadPool();
    private final List<LogRecord> logged = new CopyOnWriteArrayList<>();
    private final AtomicBoolean hasBegunImport = new AtomicBoolean();
    private volatile CompletableFuture<Void> firstWrite;
    private volatile CompletableFuture<Void> importFailed;
    private volatile DataSource target;

    @Autowired
    ApplicationContext context;

    @Autowired
    DataSource source;

    @Autowired
    Audit audit;

    @Autowired
    Breakers breakers;

    @Autowired
    TestMode mode;

    @BeforeEach
    void watchLog() {
        target = source;
        new JdbcTemplate(source).update("DELETE FROM t");
        logged.clear();
        LOG.setFilter(entry -> !logged.add(entry));
    }

    @AfterEach
    void restoreLog() {
        LOG.setFilter(null);
    }

    @AfterAll
    void stopPool() {
        pool.close();
    }

    /** The stored function add_row. */
    public static boolean addRow(Connection connection) throws SQLException {
        boolean asksForColumns = connection.getMetaData().getURL().equals("jdbc:columnlist:connection");
        return asksForColumns || connection.createStatement().execute(INSERT);
    }

    /** The stored function meanwhile. H2 calls it on the statement's thread. */
    public static boolean meanwhile() {
        return DURING_STATEMENT.get().get();
    }

    private boolean execute(String sql) {
        new JdbcTemplate(target).execute(sql);
        return true;
    }

    private void send(String sql) {
        execute(sql);
    }

    private void await(Runnable work) {
        runAsync(() -> work.run(), pool).join();
    }

    private Executor bean(String name) {
        return context.getBean(name, Executor.class);
    }

    private void run(Action<Exception> work) throws Exception {
        mode.client().transaction().timeout(Duration.ofSeconds(60)).run(work);
    }

    private void assertFailsAlthoughCaught(Action<Exception> work) {
        assertThatThrownBy(() -> run(() -> {
                    Throwable _ = catchThrowable(work::run);
                }))
                .isInstanceOfSatisfying(
                        ConcordatException.RollbackOnly.class,
                        error -> assertThat(error.errorName()).isEqualTo("context-lost"));
    }

    /** Does work while a run on another thread executes {@code inRun}, which must call its argument to wait. */
    private void besideRun(Consumer<Runnable> inRun, Action<Exception> work) throws Exception {
        CompletableFuture<Void> waiting = new CompletableFuture<>();
        CompletableFuture<Void> done = new CompletableFuture<>();
        FutureTask<Void> run = new FutureTask<>(() -> {
            run(() -> inRun.accept(() -> {
                waiting.complete(null);
                done.join();
            }));
            return null;
        });
        Thread.ofPlatform().start(run);
        try {
            waiting.get(1, HOURS);
            work.run();
        } finally {
            done.complete(null);
        }
        run.get();
    }

    @ParameterizedTest
    @MethodSource("table")
    void aRunsTaskMayDoNothingButPlainReads(Row row) throws Exception {
        run(() -> row.way.execute(READ));
        assertThat(logged).isEmpty();

        if (row.write == Write.UNSEEN) {
            target = ConcordatDataSource.ofAnyDatabase(new H2()).withStrict(true);
            assertThatThrownBy(() -> run(() -> row.way.execute(INSERT))).hasStackTraceContaining("is strict");
            assertThat(Concordat.callOutside(() -> H2.rows(target))).isEmpty();
            return;
        }

        for (String sql : List.of(INSERT, "SELECT add_row()", "SELECT v FROM t FOR UPDATE")) {
            assertFailsAlthoughCaught(() -> row.way.execute(sql));
        }
        assertThat(H2.rows(source)).hasSize(row.write == Write.REFUSED ? 0 : 2);
        assertThat(logged).singleElement().satisfies(entry -> {
            assertThat(entry.getLevel()).isEqualTo(Level.SEVERE);
            assertThat(entry.getThrown()).hasStackTraceContaining("HandOversTest.java");
            assertThat(entry.getMessage())
                    .containsPattern(row.write == Write.REFUSED ? "another thread" : "line \\d+ of shop");
        });
    }

    @ParameterizedTest
    @MethodSource("table")
    void otherWorkIsLeftAlone(Row row) throws Exception {
        Action<Exception> write = () -> row.way.execute(INSERT);
        Action<Exception> workerAndRequest = () -> {
            write.run();
            Concordat.outside(write);
        };

        workerAndRequest.run();
        besideRun(Runnable::run, workerAndRequest);
        run(() -> {
            Concordat.outside(write);
            Concordat.afterCommit(() -> assertThat(catchThrowable(write::run)).isNull());
        });
        assertThat(H2.rows(source)).hasSize(6);
        assertThat(logged).isEmpty();
    }

    @Test
    void aBeansTaskIsRefusedEvenAfterItsRun() throws Exception {
        for (Function<Runnable, CompletableFuture<Void>> start : List.<Function<Runnable, CompletableFuture<Void>>>of(
                audit::onVirtualThread,
                audit::byDefault,
                work -> runAsync(work, bean("virtual")),
                work -> runAsync(work, bean("simple")))) {
            CompletableFuture<Void> ended = new CompletableFuture<>();
            List<CompletableFuture<Void>> tasks = new ArrayList<>();
            run(() -> tasks.add(start.apply(() -> {
                ended.join();
                execute(INSERT);
            })));
            ended.complete(null);
            assertThatThrownBy(tasks.getFirst()::join).hasRootCauseInstanceOf(ConcordatException.NoTransaction.class);
        }
        assertThat(H2.rows(source)).isEmpty();
        assertThat(logged).isNotEmpty();
        assertThat(context.getBean(VirtualThreadTaskExecutor.class).getVirtualThreadFactory())
                .isNotNull();
    }

    @Test
    void aStreamThatARunStartsWritesAfterwards() throws Exception {
        CompletableFuture<Void> ended = new CompletableFuture<>();
        List<CompletableFuture<Boolean>> streams = new ArrayList<>();
        run(() -> streams.add(Mono.delay(Duration.ofMillis(1))
                .publishOn(Schedulers.boundedElastic())
                .doOnNext(_ -> ended.join())
                .map(_ -> execute(INSERT))
                .toFuture()));
        ended.complete(null);
        streams.getFirst().join();
        assertThat(H2.rows(source)).hasSize(1);
    }

    @Test
    void aTaskMayChooseItsTenantBeforeItReads() throws Exception {
        run(() -> runAsync(() -> execute("SET SCHEMA PUBLIC; SHOW TABLES; " + READ), bean("pooled"))
                .join());
        assertFailsAlthoughCaught(() ->
                runAsync(() -> execute("SET @x = add_row()"), bean("pooled")).join());
    }

    @Test
    void aStrictDataSourceRefusesTheReadsTooAndFailsTheRun() {
        target = ConcordatDataSource.ofAnyDatabase(new H2()).withStrict(true);
        assertFailsAlthoughCaught(
                () -> runAsync(() -> execute(READ), bean("pooled")).join());
    }

    @Test
    void aStrictDataSourceLogsItsRefusals() {
        target = ConcordatDataSource.ofAnyDatabase(new H2()).withStrict(true);
        for (int i = 0; i < 3; i++) {
            assertThatThrownBy(runAsync(() -> execute(INSERT), pool)::join).hasStackTraceContaining("is strict");
        }
        assertThat(logged).hasSize(1);
    }

    @Test
    void aSerializableRunsTaskCannotEvenRead() {
        assertThatThrownBy(() -> mode.client()
                        .transaction()
                        .isolation(Isolation.SERIALIZABLE)
                        .run(() -> runAsync(() -> execute(READ), bean("pooled")).join()))
                .hasMessageContaining("serializable");
    }

    @Test
    void aMarkedTaskCannotWriteInAnyOtherWay() {
        for (Action<Exception> work : List.<Action<Exception>>of(
                () -> new JdbcTemplate(source).batchUpdate(INSERT),
                () -> run(() -> execute(INSERT)),
                () -> Concordat.afterCommit(() -> execute(INSERT)),
                () -> Concordat.propagate(new Task(INSERT)).run(),
                () -> source.getConnection("", "").close(),
                () -> {
                    try (Connection connection = source.getConnection()) {
                        connection.unwrap(JdbcConnection.class);
                    }
                },
                () -> {
                    try (Connection connection = source.getConnection()) {
                        connection
                                .createStatement(ResultSet.TYPE_FORWARD_ONLY, ResultSet.CONCUR_UPDATABLE)
                                .executeQuery("SELECT v FROM t");
                    }
                })) {
            assertFailsAlthoughCaught(() -> context.getBean(ThreadPoolTaskExecutor.class)
                    .submit(() -> {
                        work.run();
                        return null;
                    })
                    .get());
        }
        assertThat(H2.rows(source)).isEmpty();
    }

    @Test
    void aRunIsInspectedAgainAfterEachWait() {
        assertThatThrownBy(() -> besideRun(
                        wait -> {
                            wait.run();
                            runAsync(() -> execute(INSERT), pool).join();
                        },
                        () -> await(() -> execute(INSERT))))
                .hasMessageEndingWith("[context-lost]");
    }

    private void importAll(List<String> statements) {
        statements.parallelStream().forEach(this::insertOrWait);
    }

    /** The class thus refers to insertOrWait in two methods. */
    private void importInOrder(List<String> statements) {
        statements.forEach(this::insertOrWait);
    }

    /** Holds back the workers' later writes until the stream's caller has got its exception. */
    private void insertOrWait(String sql) {
        if (!ForkJoinTask.inForkJoinPool()) {
            firstWrite.join();
            execute(sql);
        } else if (hasBegunImport.getAndSet(true)) {
            importFailed.join();
            execute(sql);
        } else {
            try {
                execute(sql);
            } finally {
                firstWrite.complete(null);
            }
        }
    }

    @Test
    void noTaskOfARefusedParallelStreamWrites() throws Exception {
        List<String> statements = Collections.nCopies(400, INSERT);
        Runnable failingImport = () -> {
            hasBegunImport.set(false);
            firstWrite = new CompletableFuture<>();
            importFailed = new CompletableFuture<>();
            try {
                importAll(statements);
            } finally {
                importFailed.complete(null);
            }
        };

        assertFailsAlthoughCaught(failingImport::run);
        assertFailsAlthoughCaught(() -> audit.onPool(failingImport).join());
        assertThat(ForkJoinPool.commonPool().awaitQuiescence(1, HOURS)).isTrue();
        assertThat(H2.rows(source)).isEmpty();

        run(() -> importInOrder(statements));
        importAll(statements);
        assertThat(H2.rows(source)).hasSize(800);
    }

    @Test
    void anotherRequestMayWriteAfterALoadThatARunHasStarted() throws Exception {
        CompletableFuture<Void> subscribed = new CompletableFuture<>();
        CompletableFuture<CompletableFuture<Void>> future = new CompletableFuture<>();
        Mono<Void> cached = Mono.<Void>fromRunnable(subscribed::join)
                .subscribeOn(Schedulers.boundedElastic())
                .cache();
        besideRun(
                wait -> {
                    future.complete(runAsync(subscribed::join, bean("pooled")));
                    cached.subscribe();
                    wait.run();
                },
                () -> {
                    List<CompletableFuture<?>> writes = List.of(
                            future.join().thenRun(() -> execute(INSERT)),
                            future.join().thenRunAsync(() -> execute(INSERT), bean("pooled")),
                            cached.doOnSuccess(_ -> execute(INSERT)).toFuture());
                    subscribed.complete(null);
                    writes.forEach(CompletableFuture::join);
                });
        assertThat(H2.rows(source)).hasSize(3);
    }

    /** A lazy bean that starts a worker. */
    static class Mailer {
        final CompletableFuture<Runnable> job = new CompletableFuture<>();
        final CompletableFuture<Void> worker;

        Mailer(Executor executor) {
            worker = runAsync(() -> job.join().run(), executor);
        }
    }

    @Test
    void theWorkerOfABeanThatARunHasInitializedWrites() throws Exception {
        run(() -> context.getBean(Mailer.class));
        context.getBean(Mailer.class).job.complete(new Task(INSERT));
        context.getBean(Mailer.class).worker.join();
        assertThat(H2.rows(source)).hasSize(1);
    }

    @Test
    void aJobThatARunSchedulesWritesAfterwards() throws Exception {
        ThreadPoolTaskScheduler scheduler = new ThreadPoolTaskSchedulerBuilder()
                .taskDecorator(context.getBean(TaskDecorator.class))
                .build();
        scheduler.initialize();
        CompletableFuture<Void> ended = new CompletableFuture<>();
        List<Future<?>> jobs = new ArrayList<>();
        run(() -> jobs.add(scheduler.schedule(
                () -> {
                    ended.join();
                    execute(INSERT);
                },
                Instant.now())));
        ended.complete(null);
        jobs.getFirst().get();
        scheduler.shutdown();
        assertThat(H2.rows(source)).hasSize(1);
    }

    // In the following programs, a run is executing the very method that creates another request's task.

    private void waitOrWrite(Runnable wait) {
        if (wait == null) {
            runAsync(() -> execute(INSERT), pool).join();
        } else {
            wait.run();
        }
    }

    private void writeAfterCommit(Runnable wait) {
        Concordat.afterCommit(() -> runAsync(() -> execute(INSERT), pool).join());
        wait.run();
    }

    private void writePropagated(Runnable wait) {
        Runnable write = () -> execute(INSERT);
        runAsync(Concordat.propagate(write), pool).join();
        wait.run();
    }

    private void writeOnOwnThread(Runnable wait) {
        List.of(INSERT).forEach(sql -> execute(sql));
        wait.run();
    }

    @Test
    void aRunInTheSameMethodDoesNotFail() throws Exception {
        besideRun(this::waitOrWrite, () -> waitOrWrite(null));
        besideRun(this::writeAfterCommit, () -> writeAfterCommit(() -> {}));
        besideRun(this::writePropagated, () -> writePropagated(() -> {}));
        besideRun(
                this::writeOnOwnThread,
                () -> runAsync(() -> writeOnOwnThread(() -> {}), pool).join());
        besideRun(wait -> await(wait), () -> await(() -> execute(INSERT)));
        assertThat(H2.rows(source)).hasSize(8);
        assertThat(logged).isEmpty();
    }
}
