package app;

import com.zaxxer.hikari.HikariDataSource;
import io.github.concordattx.Action;
import io.github.concordattx.Concordat;
import io.github.concordattx.Isolation;
import io.github.concordattx.Service;
import io.github.concordattx.spring.ConcordatTransaction;
import jakarta.persistence.EntityManagerFactory;
import jakarta.servlet.Filter;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.function.Supplier;
import javax.sql.DataSource;
import org.springframework.beans.factory.config.BeanDefinitionCustomizer;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.beans.factory.support.AbstractBeanDefinition;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.SpringBootConfiguration;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.boot.web.servlet.FilterRegistrationBean;
import org.springframework.cache.CacheManager;
import org.springframework.cache.annotation.CacheEvict;
import org.springframework.cache.annotation.Cacheable;
import org.springframework.cache.annotation.EnableCaching;
import org.springframework.cache.concurrent.ConcurrentMapCacheManager;
import org.springframework.cloud.openfeign.EnableFeignClients;
import org.springframework.context.ApplicationContext;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Import;
import org.springframework.context.annotation.Profile;
import org.springframework.context.support.GenericApplicationContext;
import org.springframework.core.Ordered;
import org.springframework.http.HttpStatus;
import org.springframework.jdbc.support.JdbcTransactionManager;
import org.springframework.orm.jpa.JpaTransactionManager;
import org.springframework.orm.jpa.LocalContainerEntityManagerFactoryBean;
import org.springframework.orm.jpa.persistenceunit.PersistenceManagedTypes;
import org.springframework.orm.jpa.support.OpenEntityManagerInViewInterceptor;
import org.springframework.orm.jpa.vendor.HibernateJpaVendorAdapter;
import org.springframework.scheduling.annotation.Async;
import org.springframework.scheduling.annotation.EnableAsync;
import org.springframework.security.config.annotation.web.builders.HttpSecurity;
import org.springframework.security.web.SecurityFilterChain;
import org.springframework.transaction.annotation.Propagation;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.transaction.event.TransactionPhase;
import org.springframework.transaction.event.TransactionalEventListener;
import org.springframework.web.bind.annotation.ExceptionHandler;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestMapping;
import org.springframework.web.bind.annotation.RequestParam;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.server.ResponseStatusException;
import org.springframework.web.servlet.config.annotation.InterceptorRegistry;
import org.springframework.web.servlet.config.annotation.WebMvcConfigurer;

/** The starter: JdbcTemplate, or JPA with open-in-view. */
@SpringBootConfiguration(proxyBeanMethods = false)
@EnableAutoConfiguration
@EnableAsync
@EnableCaching
@EnableFeignClients(clients = Clients.Scripts.class)
@Import({
    Spring.Routes.class,
    Spring.Annotated.class,
    Orders.class,
    Telemetry.class,
    Tenants.class,
    BalancedClients.class
})
class Spring {
    static final boolean JPA = Main.VARIANT.contains("jpa+");
    /** Open-in-view keeps a connection for the whole request, so a script that takes another needs room in the pool. */
    static final boolean IN_VIEW = Main.POOLS.get("b").get("size").asInt() > 1;

    static void start() {
        for (String name : Main.NAMES) {
            if (Main.participant(name) != null) {
                System.setProperty("concordat.data-sources." + name + ".participant", Main.participant(name));
            }
        }
        System.setProperty("spring.jpa.open-in-view", String.valueOf(IN_VIEW));
        SpringApplication application = new SpringApplication(Spring.class);
        if (!JPA) {
            application.setAdditionalProfiles("jdbc");
        }
        application.addInitializers((GenericApplicationContext context) -> {
            // Spring Boot configures everything for pool a.
            context.registerBean("a", HikariDataSource.class, () -> Main.startedPool("a"));
            context.registerAlias("transactionManager", "aTransactions");
            context.registerAlias("entityManagerFactory", "aEntities");
            register(context, "b");
            register(context, "strict");
            if (!Main.HAS_KEY) {
                context.registerBean(Service.class, Service.builder().requireKey(false)::build);
            }
        });
        ConfigurableApplicationContext started = application.run();
        if (Main.variable("QUEUE").filter("worker"::equals).isPresent()) {
            started.getBean(Orders.class).startWorker();
        }
    }

    /** Registers the beans that an application declares for each further database. */
    private static void register(GenericApplicationContext context, String name) {
        BeanDefinitionCustomizer further = bean -> ((AbstractBeanDefinition) bean).setDefaultCandidate(false);
        context.registerBean(name, HikariDataSource.class, () -> Main.startedPool(name), further);
        Supplier<DataSource> source = () -> context.getBean(name, DataSource.class);
        if (!JPA || name.equals("strict")) {
            context.registerBean(
                    name + "Transactions",
                    JdbcTransactionManager.class,
                    () -> new JdbcTransactionManager(source.get()),
                    further);
            return;
        }
        Supplier<EntityManagerFactory> entities = () -> context.getBean(name + "Entities", EntityManagerFactory.class);
        context.registerBean(
                name + "Entities",
                LocalContainerEntityManagerFactoryBean.class,
                () -> {
                    LocalContainerEntityManagerFactoryBean factory = new LocalContainerEntityManagerFactoryBean();
                    factory.setDataSource(source.get());
                    factory.setManagedTypes(PersistenceManagedTypes.of(Account.class.getName()));
                    factory.setJpaVendorAdapter(new HibernateJpaVendorAdapter());
                    return factory;
                },
                further);
        context.registerBean(
                name + "Transactions",
                JpaTransactionManager.class,
                () -> new JpaTransactionManager(entities.get()),
                further);
        if (!IN_VIEW) {
            return;
        }
        context.registerBean(name + "InView", WebMvcConfigurer.class, () -> new WebMvcConfigurer() {
            @Override
            public void addInterceptors(InterceptorRegistry registry) {
                OpenEntityManagerInViewInterceptor inView = new OpenEntityManagerInViewInterceptor();
                inView.setEntityManagerFactory(entities.get());
                registry.addWebRequestInterceptor(inView);
            }
        });
    }

    private static final ThreadLocal<String> CONTROL = new ThreadLocal<>();

    /** In the benchmark, the library's filters cover only one of three paths. */
    @Bean
    @Profile("overhead")
    static BeanPostProcessor narrowFilter() {
        return new BeanPostProcessor() {
            @Override
            public Object postProcessAfterInitialization(Object bean, String name) {
                if (name.matches("concordat.*Filter")) {
                    ((FilterRegistrationBean<?>) bean).addUrlPatterns("/balance/a");
                }
                return bean;
            }
        };
    }

    /** The benchmark's control only sets a thread-local variable, as any propagation of a context must. */
    @Bean
    @Profile("overhead")
    FilterRegistrationBean<Filter> controlFilter() {
        FilterRegistrationBean<Filter> registration = new FilterRegistrationBean<>((request, response, chain) -> {
            CONTROL.set("outside");
            try {
                chain.doFilter(request, response);
            } finally {
                CONTROL.remove();
            }
        });
        registration.addUrlPatterns("/control/b");
        return registration;
    }

    @Bean
    SecurityFilterChain security(HttpSecurity http) throws Exception {
        return http.securityMatcher("/guarded")
                .csrf(csrf -> csrf.ignoringRequestMatchers(Plain::isAuthorized))
                .authorizeHttpRequests(rules -> rules.requestMatchers(Plain::isAuthorized)
                        .permitAll()
                        .anyRequest()
                        .denyAll())
                .build();
    }

    /** Stands for a CORS filter that claims the first place, and takes every OPTIONS request for a preflight. */
    @Bean
    FilterRegistrationBean<Filter> cors() {
        FilterRegistrationBean<Filter> registration = new FilterRegistrationBean<>((request, response, chain) -> {
            if (((HttpServletRequest) request).getMethod().equals("OPTIONS")) {
                ((HttpServletResponse) response).setStatus(403);
            } else {
                chain.doFilter(request, response);
            }
        });
        registration.addUrlPatterns("/guarded");
        registration.setOrder(Ordered.HIGHEST_PRECEDENCE);
        return registration;
    }

    @Bean
    CacheManager caches() {
        return new ConcurrentMapCacheManager();
    }

    record Event(TransactionPhase phase, Action<Exception> steps) {}

    /** Has one method for each annotation. */
    static class Annotated {
        @ConcordatTransaction(timeout = "30s")
        @Transactional("aTransactions")
        public void transaction(Action<Exception> steps) throws Exception {
            steps.run();
        }

        @Transactional(transactionManager = "aTransactions", propagation = Propagation.REQUIRES_NEW)
        public void requiresNew(Action<Exception> steps) throws Exception {
            steps.run();
        }

        @ConcordatTransaction(timeout = "30s", hold = true)
        public void holding(Action<Exception> steps) throws Exception {
            steps.run();
        }

        @ConcordatTransaction(timeout = "30s", isolation = Isolation.READ_COMMITTED)
        public void readCommitted(Action<Exception> steps) throws Exception {
            steps.run();
        }

        @ConcordatTransaction(timeout = "30s", maxRetries = 1)
        @Transactional("aTransactions")
        public void retried(Action<Exception> steps) throws Exception {
            steps.run();
        }

        @Transactional(transactionManager = "aTransactions", propagation = Propagation.NOT_SUPPORTED)
        public void notSupported(Action<Exception> steps) throws Exception {
            steps.run();
        }

        @Transactional(transactionManager = "aTransactions", readOnly = true)
        public void readOnly(Action<Exception> steps) throws Exception {
            steps.run();
        }

        /** The steps run only after a miss. */
        @Cacheable(cacheNames = "rows", key = "#row")
        public String cached(long row, Action<Exception> steps) throws Exception {
            steps.run();
            return "loaded";
        }

        @CacheEvict("rows")
        public void evict(long row) {}

        @Async
        public Future<?> async(Action<Exception> steps) throws Exception {
            steps.run();
            return CompletableFuture.completedFuture(null);
        }

        @TransactionalEventListener
        public void afterCommit(Event event) throws Exception {
            if (event.phase == TransactionPhase.AFTER_COMMIT) {
                event.steps.run();
            }
        }

        @TransactionalEventListener(phase = TransactionPhase.AFTER_ROLLBACK)
        public void afterRollback(Event event) throws Exception {
            if (event.phase == TransactionPhase.AFTER_ROLLBACK) {
                event.steps.run();
            }
        }
    }

    @RestController
    static class Routes {
        private final ApplicationContext context;
        private final Variant variant;

        Routes(ApplicationContext context) {
            this.context = context;
            this.variant = new Variant(
                    context.getBean(Concordat.class),
                    JPA ? new Jpa(context) : new Templates(context),
                    new Clients(context)::get);
        }

        @GetMapping("/pools")
        String pools() {
            return Main.inUse(context.getBeansOfType(HikariDataSource.class).values());
        }

        @RequestMapping({
            "/run",
            "/default",
            "/idle",
            "/required",
            "/refused",
            "/guarded",
            "/independent",
            "/no_read_waits",
            "/serializable",
            "/repeatable-read",
            "/read-committed",
            "/read-uncommitted"
        })
        void run(HttpServletRequest request, HttpServletResponse response) throws IOException {
            Script.serve(variant, request, response);
        }

        @RequestMapping({"/headers", "/ignored"})
        void headers(HttpServletRequest request, HttpServletResponse response) throws IOException {
            Script.serveHeaders(request, response);
        }

        /** The service of the benchmark. */
        @GetMapping({"/balance/{db}", "/control/{db}"})
        Object balance(@PathVariable String db) throws Exception {
            return variant.access().read(db, 1, false);
        }

        @ExceptionHandler(Script.Thrown.class)
        String reportInBody() {
            return Script.Thrown.REPORT;
        }

        @PostMapping("/async")
        Callable<String> async() {
            return () -> "{}";
        }

        /** Responds through Spring's converters, and ends in the way that the query names. */
        @PostMapping("/add")
        Object add(@RequestParam long row, @RequestParam String end, HttpServletResponse response) throws Exception {
            variant.access().add("a", row, 1);
            switch (end) {
                case "error" -> throw new ResponseStatusException(HttpStatus.NOT_FOUND);
                case "exception" -> throw new IllegalStateException("failed on purpose");
                case "redirect" -> response.sendRedirect("/pools");
                case "writer" -> response.getWriter().write("{\"results\": [\"done\"]}");
                default -> {
                    return Map.of("results", List.of("done"));
                }
            }
            return null;
        }
    }
}
