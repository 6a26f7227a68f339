package io.github.concordattx.spring;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatNoException;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.assertj.core.api.Assertions.catchThrowable;

import io.github.concordattx.Action;
import io.github.concordattx.Concordat;
import io.github.concordattx.ConcordatException;
import io.github.concordattx.TestMode;
import io.github.concordattx.spring.internal.threads.ThreadsConfiguration;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.UUID;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.Callable;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.Executor;
import java.util.concurrent.ExecutorCompletionService;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.ForkJoinPool;
import java.util.concurrent.FutureTask;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicLong;
import java.util.logging.LogRecord;
import java.util.logging.Logger;
import javax.sql.DataSource;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.MockConsumer;
import org.apache.kafka.common.TopicPartition;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.quartz.Job;
import org.quartz.JobBuilder;
import org.quartz.JobDataMap;
import org.quartz.JobExecutionContext;
import org.quartz.JobKey;
import org.quartz.Scheduler;
import org.quartz.impl.StdSchedulerFactory;
import org.springframework.beans.factory.InitializingBean;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.test.context.runner.ApplicationContextRunner;
import org.springframework.context.ApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.core.task.AsyncTaskExecutor;
import org.springframework.core.task.SimpleAsyncTaskExecutor;
import org.springframework.core.task.SyncTaskExecutor;
import org.springframework.core.task.VirtualThreadTaskExecutor;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.kafka.listener.ContainerProperties;
import org.springframework.kafka.listener.KafkaMessageListenerContainer;
import org.springframework.kafka.listener.MessageListener;
import org.springframework.kafka.mock.MockConsumerFactory;
import org.springframework.kafka.support.TopicPartitionOffset;
import org.springframework.scheduling.TaskScheduler;
import org.springframework.scheduling.annotation.EnableScheduling;
import org.springframework.scheduling.annotation.Scheduled;
import org.springframework.scheduling.concurrent.ThreadPoolTaskExecutor;
import org.springframework.scheduling.concurrent.ThreadPoolTaskScheduler;
import org.springframework.test.context.junit.jupiter.SpringJUnitConfig;

/** Tests executor beans of every kind, and the workers of frameworks. {@code HandOversTest} has the general rule. */
@SpringJUnitConfig
@ConcordatTestMode
class ThreadsTest {
    static class Poller {
        final BlockingQueue<Runnable> queue = new LinkedBlockingQueue<>();

        @Scheduled(fixedDelay = 10, scheduler = "scheduled")
        void poll() {
            Optional.ofNullable(queue.poll()).ifPresent(Runnable::run);
        }
    }

    @Configuration(proxyBeanMethods = false)
    @EnableScheduling
    static class Beans {
        @Bean
        Poller poller() {
            return new Poller();
        }

        @Bean
        DataSource dataSource() {
            return new H2();
        }

        @Bean
        InitializingBean migration(DataSource source) {
            return () -> new JdbcTemplate(source).execute("CREATE TABLE migrated (n int)");
        }

        @Bean
        ThreadPoolTaskExecutor springPool() {
            return new ThreadPoolTaskExecutor();
        }

        @Bean
        ThreadPoolTaskScheduler scheduler() {
            return new ThreadPoolTaskScheduler();
        }

        @Bean
        SimpleAsyncTaskExecutor threadPerTask() {
            return new SimpleAsyncTaskExecutor();
        }

        @Bean
        ThreadPoolExecutor fixed() {
            return (ThreadPoolExecutor) Executors.newFixedThreadPool(2);
        }

        @Bean
        ExecutorService single() {
            return Executors.newSingleThreadExecutor();
        }

        @Bean
        ScheduledExecutorService scheduled() {
            return Executors.newScheduledThreadPool(1);
        }

        @Bean
        ForkJoinPool forkJoin() {
            return new ForkJoinPool(1);
        }

        @Bean(destroyMethod = "")
        Executor common() {
            return ForkJoinPool.commonPool();
        }

        @Bean
        Executor lambda() {
            Executor pool = Executors.newCachedThreadPool();
            return task -> pool.execute(() -> task.run());
        }

        @Bean
        SyncTaskExecutor sameThread() {
            return new SyncTaskExecutor();
        }
    }

    private static final List<String> BEANS = List.of(
            "springPool", "scheduler", "threadPerTask", "fixed", "single", "scheduled", "forkJoin", "common", "lambda");

    private static final Executor NEW_THREAD = task -> new Thread(task).start();

    @Autowired
    ApplicationContext context;

    @Autowired
    DataSource source;

    @Autowired
    TestMode mode;

    @AfterEach
    void reset() {
        new JdbcTemplate(source).update("DELETE FROM t");
    }

    private Executor bean(String name) {
        return context.getBean(name, Executor.class);
    }

    private List<Executor> visibleHandOvers() {
        List<Executor> all = new ArrayList<>(BEANS.stream().map(this::bean).toList());
        all.add(NEW_THREAD);
        all.add(task -> NEW_THREAD.execute(() -> NEW_THREAD.execute(task)));
        all.add(task -> bean("springPool").execute(() -> bean("fixed").execute(task)));
        return all;
    }

    private void write() {
        H2.insert(source, UUID.randomUUID().toString());
    }

    private void run(Action<Exception> work) throws Exception {
        mode.client().transaction().timeout(Duration.ofSeconds(30)).run(work);
    }

    /** Waits without helping, so that the work never runs on this thread unless the executor chooses that. */
    private static void on(Executor executor, Runnable work) throws Exception {
        FutureTask<Void> task = new FutureTask<>(work, null);
        executor.execute(task);
        task.get();
    }

    private void assertFailsAlthoughCaught(Action<Exception> handOver) {
        Action<Exception> swallowing = () -> {
            Throwable _ = catchThrowable(handOver::run);
        };
        assertThatThrownBy(() -> run(swallowing))
                .isInstanceOf(ConcordatException.RollbackOnly.class)
                .hasMessageContaining("Concordat.propagate");
        assertThat(H2.rows(source)).isEmpty();
    }

    @Test
    void aWriteThatARunHandsOverFailsTheRun() {
        for (Executor executor : visibleHandOvers()) {
            assertFailsAlthoughCaught(() -> on(executor, this::write));
        }
    }

    @Test
    void everyWayToSubmitIsGuarded() {
        ExecutorService pool = context.getBean("fixed", ThreadPoolExecutor.class);
        Callable<Object> write = Executors.callable(this::write);

        assertFailsAlthoughCaught(() -> pool.submit(write).get());
        assertFailsAlthoughCaught(() -> pool.invokeAll(List.of(write, write)));
        assertFailsAlthoughCaught(() -> pool.invokeAny(List.of(write)));
        assertFailsAlthoughCaught(
                () -> new ExecutorCompletionService<>(pool).submit(write).get());
        assertFailsAlthoughCaught(() -> context.getBean("springPool", ThreadPoolTaskExecutor.class)
                .submitCompletable(write)
                .get());

        ForkJoinPool forkJoin = context.getBean("forkJoin", ForkJoinPool.class);
        assertFailsAlthoughCaught(() -> forkJoin.invokeAllUninterruptibly(List.of(write)));
        assertFailsAlthoughCaught(
                () -> forkJoin.submitWithTimeout(write, 1, TimeUnit.HOURS, null).get());
    }

    @Test
    void theAdviceWorksOnEveryThread() {
        List<Executor> all = visibleHandOvers();
        all.addAll(List.of(ForkJoinPool.commonPool(), bean("sameThread")));

        assertThatThrownBy(() -> run(() -> {
                    for (Executor executor : all) {
                        on(executor, () -> Concordat.outside(this::write));
                        on(executor, Concordat.propagate(this::write));
                    }
                    on(bean("sameThread"), this::write);
                    throw new Exception("declined");
                }))
                .hasMessage("declined");
        assertThat(H2.rows(source)).hasSameSizeAs(all);
    }

    @Test
    void ordinaryWorkWritesWhereverTheHandOverIsVisible() throws Exception {
        for (Executor executor : visibleHandOvers()) {
            on(executor, this::write);
            Concordat.outside(() -> on(executor, this::write));
        }
        assertThat(H2.rows(source)).hasSize(2 * visibleHandOvers().size());
    }

    static final class FinalExecutor implements Executor {
        @Override
        public void execute(Runnable task) {
            task.run();
        }
    }

    @Test
    void anExecutorThatCannotBeGuardedIsNamedAtStartup() {
        Logger log = Logger.getLogger("io.github.concordattx");
        List<LogRecord> logged = new CopyOnWriteArrayList<>();
        log.setFilter(logged::add);
        try {
            new ApplicationContextRunner()
                    .withUserConfiguration(ThreadsConfiguration.class)
                    .withBean("mailer", FinalExecutor.class)
                    .withBean("simple", SimpleAsyncTaskExecutor.class)
                    .withBean("virtual", VirtualThreadTaskExecutor.class)
                    .run(started -> assertThat(started).hasSingleBean(FinalExecutor.class));
        } finally {
            log.setFilter(null);
        }
        assertThat(logged).singleElement().matches(entry -> entry.getMessage().contains("the bean mailer"));
    }

    @Test
    void anExecutorKeepsItsOwnDecorator() {
        List<Runnable> decorated = new ArrayList<>();
        SimpleAsyncTaskExecutor executor = new SimpleAsyncTaskExecutor();
        executor.setTaskDecorator(task -> decorated.add(task) ? task : null);
        new ApplicationContextRunner()
                .withUserConfiguration(ThreadsConfiguration.class)
                .withBean(SimpleAsyncTaskExecutor.class, () -> executor)
                .run(started -> on(started.getBean(Executor.class), () -> {}));
        assertThat(decorated).hasSize(1);
    }

    /** A pool that the library does not know, like those of Jetty and Netty. */
    static final class OwnPool implements Executor {
        private final BlockingQueue<Runnable> queue = new LinkedBlockingQueue<>();

        @Override
        public void execute(Runnable task) {
            queue.add(task);
        }

        void startWorker() {
            new Thread(this::runWorker).start();
        }

        private void runWorker() {
            runNext(queue);
        }
    }

    @Test
    void aWorkerOfAnyPoolServesOthersDuringTheRunThatStartedIt() throws Exception {
        OwnPool pool = new OwnPool();
        run(() -> {
            pool.startWorker();
            Concordat.outside(() -> on(pool, this::write));
        });
        assertThat(H2.rows(source)).hasSize(1);
    }

    @Test
    void aPoolThatARunStartsServesOthersEvenDuringThatRun() throws Exception {
        ExecutorService pool = Executors.newSingleThreadExecutor();
        try {
            run(() -> {
                on(pool, () -> {});
                Concordat.outside(() -> on(pool, this::write));
            });
            on(pool, this::write);
        } finally {
            pool.shutdown();
        }
        assertThat(H2.rows(source)).hasSize(2);
    }

    /** The callbacks of CompletableFuture.orTimeout run on such a thread too, which serves the whole process. */
    @Test
    @SuppressWarnings("FutureReturnValueIgnored")
    void aTimeoutThreadThatARunStartsServesOthersEvenDuringThatRun() throws Exception {
        ForkJoinPool pool = new ForkJoinPool(1);
        try {
            Executor onTimeout = task -> {
                FutureTask<Void> afterTimeout = new FutureTask<>(task, null);
                pool.submitWithTimeout(afterTimeout::get, 1, TimeUnit.MILLISECONDS, _ -> afterTimeout.run());
            };
            run(() -> {
                on(onTimeout, () -> {});
                Concordat.outside(() -> on(onTimeout, this::write));
            });
        } finally {
            pool.shutdownNow(); // close() sometimes never returns after submitWithTimeout.
        }
        assertThat(H2.rows(source)).hasSize(1);
    }

    @Test
    void aWorkerOrScheduledJobThatARunStartsWorksAfterwards() throws Exception {
        BlockingQueue<Runnable> queue = new LinkedBlockingQueue<>();
        Runnable worker = () -> runNext(queue);

        run(() -> NEW_THREAD.execute(worker));
        on(queue::add, this::write);

        run(() -> assertThat(context.getBean(TaskScheduler.class).schedule(worker, Instant.now()) != null)
                .isTrue());
        on(queue::add, this::write);
        assertThat(H2.rows(source)).hasSize(2);
    }

    /** The library cannot tell a late background job from a worker's loop, and the job's run may have rolled back. */
    @Test
    void aTaskOfAnExecutorBeanIsRefusedEvenAfterItsRunUnlessItIsOutsideWork() throws Exception {
        BlockingQueue<Runnable> queue = new LinkedBlockingQueue<>();
        Executor executor = bean("lambda");

        run(() -> executor.execute(() -> runNext(queue)));
        assertThatThrownBy(() -> on(queue::add, this::write))
                .hasRootCauseInstanceOf(ConcordatException.NoTransaction.class);
        assertThat(H2.rows(source)).isEmpty();

        run(() -> Concordat.outside(() -> executor.execute(() -> runNext(queue))));
        on(queue::add, this::write);
        assertThat(H2.rows(source)).hasSize(1);
    }

    @Test
    void aScheduledMethodWritesDuringARun() throws Exception {
        assertWorksDuringAndAfterARun(context.getBean(Poller.class).queue::add);
    }

    public static class QuartzJob implements Job {
        @Override
        public void execute(JobExecutionContext execution) {
            ((Runnable) execution.getMergedJobDataMap().get("task")).run();
        }
    }

    @Test
    void aQuartzJobWritesDuringARun() throws Exception {
        Scheduler quartz = StdSchedulerFactory.getDefaultScheduler();
        quartz.start();
        try {
            JobKey job = JobKey.jobKey("job");
            quartz.addJob(
                    JobBuilder.newJob(QuartzJob.class)
                            .withIdentity(job)
                            .storeDurably()
                            .build(),
                    false);
            assertWorksDuringAndAfterARun(task -> assertThatNoException()
                    .isThrownBy(() -> quartz.triggerJob(job, new JobDataMap(Map.of("task", task)))));
        } finally {
            quartz.shutdown();
        }
    }

    @Test
    void aMessageListenerOnAnExecutorBeanWritesDuringARun() throws Exception {
        TopicPartition partition = new TopicPartition("tasks", 0);
        MockConsumer<String, Runnable> consumer = new MockConsumer<>("earliest");
        consumer.updateBeginningOffsets(Map.of(partition, 0L));

        ContainerProperties properties = new ContainerProperties(new TopicPartitionOffset("tasks", 0));
        properties.setGroupId("shop");
        properties.setListenerTaskExecutor(context.getBean("springPool", AsyncTaskExecutor.class));
        properties.setMessageListener(
                (MessageListener<String, Runnable>) message -> message.value().run());
        var container = new KafkaMessageListenerContainer<>(new MockConsumerFactory<>(() -> consumer), properties);

        container.start();
        try {
            AtomicLong offset = new AtomicLong();
            assertWorksDuringAndAfterARun(task -> consumer.schedulePollTask(
                    () -> consumer.addRecord(new ConsumerRecord<>("tasks", 0, offset.getAndIncrement(), "", task))));
        } finally {
            container.stop();
        }
    }

    private void assertWorksDuringAndAfterARun(Executor framework) throws Exception {
        run(() -> on(framework, this::write));
        on(framework, this::write);
        assertThat(H2.rows(source)).hasSize(2);
    }

    private static void runNext(BlockingQueue<Runnable> queue) {
        assertThatNoException().isThrownBy(() -> queue.take().run());
    }
}
