package io.github.concordattx.internal.adapters.jdbc;

import static org.assertj.core.api.Assertions.assertThat;

import java.io.IOException;
import java.net.URL;
import java.net.URLClassLoader;
import java.nio.file.Files;
import java.nio.file.Path;
import javax.tools.ToolProvider;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;

/** This module's tests have neither Hibernate nor Spring. The suite in test/sdk runs their real generators. */
class IdGeneratorsTest {
    @Test
    void theStackIsWalkedOnlyIfTheApplicationHasAGenerator(@TempDir Path application) throws IOException {
        assertThat(IdGenerators.mayBeCalling()).isFalse();

        Path source = Files.writeString(
                application.resolve("IsolationDelegate.java"),
                "package org.hibernate.resource.transaction.spi; interface IsolationDelegate {}");
        ToolProvider.getSystemJavaCompiler().run(null, null, null, "-d", application.toString(), source.toString());

        Thread thread = Thread.currentThread();
        ClassLoader container = thread.getContextClassLoader();
        try (URLClassLoader loader =
                new URLClassLoader(new URL[] {application.toUri().toURL()}, container)) {
            thread.setContextClassLoader(loader);
            assertThat(IdGenerators.mayBeCalling()).isTrue();
        } finally {
            thread.setContextClassLoader(container);
        }
    }
}
