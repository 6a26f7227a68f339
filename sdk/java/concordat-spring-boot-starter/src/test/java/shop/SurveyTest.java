package shop;

import static org.assertj.core.api.Assertions.assertThat;
import static org.springframework.test.web.servlet.request.MockMvcRequestBuilders.post;

import io.github.concordattx.Concordat;
import io.github.concordattx.TestMode;
import io.github.concordattx.internal.support.Json;
import io.github.concordattx.internal.wire.Survey;
import io.github.concordattx.spring.ConcordatAutoConfiguration;
import jakarta.servlet.Filter;
import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.stream.Collectors;
import java.util.stream.Stream;
import javax.sql.DataSource;
import org.h2.jdbcx.JdbcDataSource;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.boot.autoconfigure.AutoConfigurations;
import org.springframework.boot.test.context.runner.WebApplicationContextRunner;
import org.springframework.boot.web.context.servlet.AnnotationConfigServletWebApplicationContext;
import org.springframework.boot.web.servlet.FilterRegistrationBean;
import org.springframework.context.annotation.Bean;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.support.JdbcTransactionManager;
import org.springframework.mock.web.MockServletContext;
import org.springframework.test.web.servlet.assertj.MockMvcTester;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.support.TransactionTemplate;
import org.springframework.web.bind.annotation.ExceptionHandler;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.context.WebApplicationContext;
import org.springframework.web.context.support.StandardServletEnvironment;
import org.springframework.web.servlet.config.annotation.EnableWebMvc;

/** Surveys a small application. It has a package of its own, because a site is never in the library's packages. */
class SurveyTest {
    private final WebApplicationContextRunner runner = new WebApplicationContextRunner(this::contextInSurvey)
            .withConfiguration(AutoConfigurations.of(ConcordatAutoConfiguration.class))
            .withUserConfiguration(Web.class, Database.class, Orders.class);

    /** Whether MockMvc has the application's filters, as with a real port or {@code @AutoConfigureMockMvc}. */
    private boolean hasFilters = true;

    private Path file;

    @EnableWebMvc
    static class Web {}

    static class Database {
        @Bean
        DataSource source() {
            JdbcDataSource h2 = new JdbcDataSource();
            h2.setURL("jdbc:h2:mem:" + UUID.randomUUID() + ";DB_CLOSE_DELAY=-1");
            new JdbcTemplate(h2).execute("CREATE TABLE t (n int)");
            return h2;
        }

        @Bean
        PlatformTransactionManager manager(DataSource source) {
            return new JdbcTransactionManager(source);
        }
    }

    @RestController
    static class Orders {
        final JdbcTemplate jdbc;
        final TransactionTemplate local;
        final AtomicInteger callbacks = new AtomicInteger();

        Orders(DataSource source, PlatformTransactionManager manager) {
            jdbc = new JdbcTemplate(source);
            local = new TransactionTemplate(manager);
        }

        int rows() {
            return jdbc.queryForObject("SELECT count(*) FROM t", Integer.class);
        }

        void insert() {
            jdbc.update("INSERT INTO t VALUES (1)");
        }

        @PostMapping("/orders/{status}")
        void order(@PathVariable("status") int status, HttpServletResponse response) {
            local.executeWithoutResult(transaction -> insert());
            Concordat.afterCommit(callbacks::incrementAndGet);
            response.setStatus(status);
        }

        @PostMapping("/undone")
        void undone(HttpServletResponse response) throws IOException {
            local.executeWithoutResult(transaction -> {
                insert();
                transaction.setRollbackOnly();
            });
            jdbc.update("DELETE FROM t WHERE n = 7");
            response.sendError(409);
        }

        @PostMapping("/audit")
        void audit() {
            TransactionTemplate separate = new TransactionTemplate(local.getTransactionManager());
            separate.setPropagationBehavior(TransactionDefinition.PROPAGATION_REQUIRES_NEW);
            local.executeWithoutResult(outer -> audit(separate));
        }

        private void audit(TransactionTemplate separate) {
            separate.executeWithoutResult(inner -> insert());
        }

        @PostMapping("/throws")
        void fail() {
            insert();
            throw new IllegalArgumentException();
        }

        @PostMapping("/callback")
        void callback() {
            Concordat.afterCommit(callbacks::incrementAndGet);
        }

        @PostMapping("/payload")
        void payload() {
            Concordat.addPayload("kv", "1");
        }

        @ExceptionHandler
        String hide(RuntimeException error) {
            return "handled";
        }
    }

    private AnnotationConfigServletWebApplicationContext contextInSurvey() {
        var context = new AnnotationConfigServletWebApplicationContext();
        context.setServletContext(new MockServletContext());
        context.setEnvironment(new StandardServletEnvironment() {
            @Override
            public Map<String, Object> getSystemEnvironment() {
                return Map.of("CONCORDAT_SURVEY", Survey.file);
            }
        });
        return context;
    }

    @BeforeEach
    void start(@TempDir Path directory) throws IOException {
        file = Files.createFile(directory.resolve("records"));
        Survey.file = file.toString();
    }

    @AfterEach
    void stop() {
        Survey.file = "";
    }

    /** Sends a request, and returns its status and its records, with only the method of each site. */
    private String send(WebApplicationContext context, String path) throws Exception {
        Filter[] filters = Stream.of("concordatOutsideWorkFilter", "concordatFilter")
                .map(name -> context.getBean(name, FilterRegistrationBean.class).getFilter())
                .toArray(Filter[]::new);
        MockMvcTester mvc = hasFilters
                ? MockMvcTester.from(
                        context, builder -> builder.addFilters(filters).build())
                : MockMvcTester.from(context);
        int status = mvc.perform(post(path)).getResponse().getStatus();

        List<String> lines = Files.readAllLines(file);
        Files.writeString(file, "");
        return status
                + lines.stream()
                        .map(Json::parse)
                        .filter(record -> !isStatement(record))
                        .map(SurveyTest::describe)
                        .collect(Collectors.joining());
    }

    private static boolean isStatement(Json record) {
        return record.at("/event").text().equals("statement");
    }

    private static String describe(Json record) {
        return Stream.of("/event", "/route", "/site", "/message")
                .map(field ->
                        record.at(field).text().replaceAll("^shop\\..*\\.(\\w+)\\(SurveyTest.java:\\d+\\)$", "$1"))
                .filter(text -> !text.isEmpty())
                .collect(Collectors.joining(" ", "; ", ""));
    }

    @ParameterizedTest
    @ValueSource(booleans = {true, false})
    void aSuccessCommitsAndAnErrorDiscardsOnlyCommittedWrites(boolean filters) {
        hasFilters = filters;
        runner.run(context -> {
            assertThat(send(context, "/orders/201")).isEqualTo("201; end POST /orders/{status}");
            assertThat(send(context, "/orders/402")).isEqualTo("402; discard insert; end POST /orders/{status}");
            assertThat(send(context, "/undone")).isEqualTo("409; end POST /undone");

            assertThat(context.getBean(Orders.class).rows()).isOne();
            assertThat(context.getBean(Orders.class).callbacks).hasValue(1);
        });
    }

    @Test
    void refusalsAreRecordedAlthoughTheApplicationHidesThem() {
        runner.run(context -> {
            assertThat(send(context, "/audit")).matches("500; refusal audit .*REQUIRES_NEW.*; end POST /audit .+");
            assertThat(send(context, "/throws")).startsWith("500; refusal the handler failed after a write");
            assertThat(send(context, "/callback")).startsWith("500; refusal a service learns the outcome");
            assertThat(send(context, "/payload")).startsWith("200; refusal payload only the caller");
            assertThat(context.getBean(Orders.class).rows()).isZero();
        });
    }

    @ParameterizedTest
    @ValueSource(booleans = {true, false})
    void aRequestIsASavepointInTheTransactionOfItsTest(boolean filters) {
        hasFilters = filters;
        runner.run(context -> {
            Orders orders = context.getBean(Orders.class);
            var test = orders.local.getTransactionManager().getTransaction(null);
            orders.insert();

            assertThat(send(context, "/orders/201")).isEqualTo("201; end POST /orders/{status}");
            assertThat(send(context, "/undone")).isEqualTo("409; end POST /undone");
            assertThat(orders.rows()).isEqualTo(2);

            orders.local.getTransactionManager().rollback(test);
            assertThat(orders.rows()).isZero();
        });
    }

    @ParameterizedTest
    @ValueSource(booleans = {true, false})
    void theOptionsOfARouteApply(boolean filters) {
        hasFilters = filters;
        runner.withPropertyValues(
                        "concordat.service.incoming=require", "concordat.service.discard-declined-writes=true")
                .run(context -> assertThat(send(context, "/orders/402")).isEqualTo("402; end POST /orders/{status}"));
        runner.withPropertyValues("concordat.service.incoming=ignore")
                .run(context -> assertThat(send(context, "/orders/402")).isEqualTo("402"));
    }

    @Test
    void refusalsAreRecordedWithoutFilters() {
        hasFilters = false;
        runner.run(context -> {
            assertThat(send(context, "/audit")).contains("; refusal audit ", "; end POST /audit ");
            assertThat(send(context, "/throws")).contains("; refusal the handler failed after a write");
            assertThat(context.getBean(Orders.class).rows()).isZero();
        });
    }

    @Test
    void eachShapeIsRecordedOnceInRequestsAndOnceOutside() {
        runner.run(context -> {
            Orders orders = context.getBean(Orders.class);
            for (int n = 0; n < 2; n++) {
                orders.jdbc.queryForList("SELECT n FROM t WHERE n > " + n);
                orders.insert();
                MockMvcTester.from(context).perform(post("/orders/201"));
            }

            assertThat(Files.readAllLines(file).stream().map(Json::parse).filter(SurveyTest::isStatement))
                    .allMatch(record -> record.at("/site").text().contains("SurveyTest.java:"))
                    .map(record -> (record.at("/request").text().isEmpty() ? "outside " : "inside ")
                            + record.at("/sql").text())
                    .containsExactly(
                            "outside SELECT n FROM t WHERE n > 0",
                            "outside INSERT INTO t VALUES (1)",
                            "inside INSERT INTO t VALUES (1)");
        });
    }

    @Test
    void onlyTheVariableTurnsTestModeOn() {
        runner.run(context -> assertThat(context).hasSingleBean(TestMode.class));

        Survey.file = "";
        runner.withPropertyValues("concordat.survey=" + file, "CONCORDAT_SURVEY=" + file)
                .run(context -> assertThat(context).getFailure().hasStackTraceContaining("[cannot-wrap]"));
    }
}
