package app;

import com.github.kagkarlsson.scheduler.Scheduler;
import com.github.kagkarlsson.scheduler.SchedulerClient;
import com.github.kagkarlsson.scheduler.task.helper.OneTimeTask;
import com.github.kagkarlsson.scheduler.task.helper.Tasks;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.net.URI;
import java.time.Duration;
import java.time.Instant;
import javax.sql.DataSource;
import org.springframework.boot.autoconfigure.condition.ConditionalOnProperty;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.TransactionAwareDataSourceProxy;
import org.springframework.stereotype.Service;
import org.springframework.transaction.annotation.Transactional;

/** The job queue of the test application. All but the last method is the code of docs/guides/job-queues.md. */
@ConditionalOnProperty("queue")
@Service
class Orders {
    private final OneTimeTask<Long> confirmation =
            Tasks.oneTime("confirmation", Long.class).execute((job, context) -> sendConfirmation(job.getData()));
    private final DataSource dataSource;
    private final SchedulerClient queue;

    Orders(DataSource dataSource) {
        this.dataSource = dataSource;
        // The proxy gives db-scheduler the connection of the @Transactional method.
        queue = SchedulerClient.Builder.create(new TransactionAwareDataSourceProxy(dataSource), confirmation)
                .build();
    }

    @Transactional
    public void placeOrder(long order) {
        new JdbcTemplate(dataSource).update("INSERT INTO orders (id) VALUES (?)", order);
        queue.scheduleIfNotExists(confirmation.instance(String.valueOf(order), order), Instant.now());
    }

    public void startWorker() {
        Scheduler.create(dataSource, confirmation)
                .pollingInterval(Duration.ofSeconds(1))
                .registerShutdownHook()
                .build()
                .start();
    }

    private static void sendConfirmation(long order) {
        try {
            URI.create(System.getenv("MAIL_URL") + "/" + order)
                    .toURL()
                    .openStream()
                    .close();
        } catch (IOException e) {
            throw new UncheckedIOException(e);
        }
    }
}
