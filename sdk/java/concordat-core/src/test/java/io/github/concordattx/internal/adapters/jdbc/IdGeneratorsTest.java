package io.github.concordattx.internal.adapters.jdbc;

import static org.assertj.core.api.Assertions.assertThat;

import io.github.concordattx.ConcordatDataSource;
import io.github.concordattx.FakePostgres;
import io.github.concordattx.Fixtures;
import io.github.concordattx.IncomingRequest;
import io.github.concordattx.internal.branch.Pool;
import io.github.concordattx.internal.localtx.DecidingReads;
import java.net.URL;
import java.net.URLClassLoader;
import java.nio.file.Files;
import java.nio.file.Path;
import java.sql.Connection;
import java.util.concurrent.Callable;
import javax.sql.DataSource;
import javax.tools.ToolProvider;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;

/**
 * Simulates a container whose applications share the library: neither Hibernate nor Spring is on this module's class
 * path. The suite in test/sdk tests the real generators.
 */
class IdGeneratorsTest {
    private static final String GENERATOR = """
            package org.hibernate.resource.transaction.spi;
            interface IsolationDelegate {}
            public record Generator(javax.sql.DataSource source)
                    implements IsolationDelegate, java.util.concurrent.Callable<Object> {
                public Object call() throws Exception { return source.getConnection(); }
            }
            """;

    private static final String INCREMENTER = """
            package org.springframework.jdbc.support.incrementer;
            public class MySQLMaxValueIncrementer {}
            """;

    private final Pool pool = new Pool(new FakePostgres().pool, null, true);
    private final DataSource source = new ConcordatDataSource(new FakePostgres().pool).withPlainPool(true);
    private final ClassLoader container = Thread.currentThread().getContextClassLoader();
    private URLClassLoader application;

    @BeforeEach
    void deploy(@TempDir Path classes) throws Exception {
        application = compile(classes, "Generator", GENERATOR);
    }

    private URLClassLoader compile(Path classes, String name, String code) throws Exception {
        Path file = Files.writeString(classes.resolve(name + ".java"), code);
        ToolProvider.getSystemJavaCompiler().run(null, null, null, "-d", classes.toString(), file.toString());
        return new URLClassLoader(new URL[] {classes.toUri().toURL()}, container);
    }

    @AfterEach
    void undeploy() throws Exception {
        Thread.currentThread().setContextClassLoader(container);
        application.close();
    }

    /** The arguments are the context class loaders of the threads that begin the request and that run the generator. */
    private void checkGeneratorCommitsAlone(ClassLoader ofRequest, ClassLoader ofTask) throws Exception {
        Callable<?> generator = (Callable<?>) application
                .loadClass("org.hibernate.resource.transaction.spi.Generator")
                .getConstructor(DataSource.class)
                .newInstance(source);
        Thread.currentThread().setContextClassLoader(ofRequest);
        IncomingRequest request = Fixtures.incoming();

        Thread.currentThread().setContextClassLoader(ofTask);
        request.run(() -> {
            try (Connection connection = (Connection) generator.call()) {
                assertThat(connection instanceof Pool.Wrapped).isFalse();
            }
        });
        request.finish(200);
    }

    @Test
    void theStackIsNotWalkedWithoutAGenerator() {
        assertThat(IdGenerators.mayBeCalling(pool, container)).isFalse();
    }

    @Test
    void springsGeneratorIsNoReasonOnceThePoolIsKnownAsPostgres(@TempDir Path classes) throws Exception {
        try (URLClassLoader withSpring = compile(classes, "MySQLMaxValueIncrementer", INCREMENTER)) {
            assertThat(IdGenerators.mayBeCalling(pool, withSpring)).isTrue();

            IncomingRequest request = Fixtures.incoming();
            request.run(() ->
                    ConnectionHandle.open(pool, new DecidingReads(), false).close());
            request.finish(200);

            assertThat(IdGenerators.mayBeCalling(pool, withSpring)).isFalse();
            assertThat(IdGenerators.mayBeCalling(pool, application)).isTrue();
        }
    }

    @Test
    void aGeneratorOfTheThreadsApplicationIsFound() throws Exception {
        checkGeneratorCommitsAlone(container, application);
    }

    /** The threads of the JDK's common pool have the system class loader. */
    @Test
    void aGeneratorIsFoundOnAThreadThatBelongsToNoApplication() throws Exception {
        checkGeneratorCommitsAlone(application, container);
    }
}
