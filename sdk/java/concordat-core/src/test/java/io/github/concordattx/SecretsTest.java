package io.github.concordattx;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.catchThrowable;

import java.io.PrintWriter;
import java.io.StringWriter;
import java.lang.reflect.Field;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.Collection;
import java.util.Collections;
import java.util.IdentityHashMap;
import java.util.List;
import java.util.Set;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;

/** Printing the library's objects, its errors or a request reveals no secret. */
class SecretsTest {
    private static final String KEY = "k".repeat(32);
    private static final String TOKEN = "the-token";
    private static final List<String> NODES = List.of("https://127.0.0.1:1");

    /** Returns the text of an object, and of each of the library's objects that it refers to. */
    private static String printed(Object value) throws IllegalAccessException {
        StringBuilder text = new StringBuilder();
        print(value, text, Collections.newSetFromMap(new IdentityHashMap<>()));
        return text.toString();
    }

    private static void print(Object value, StringBuilder text, Set<Object> seen) throws IllegalAccessException {
        if (value == null || !seen.add(value)) {
            return;
        }
        if (value instanceof Collection<?> elements) {
            for (Object element : elements.toArray()) {
                print(element, text, seen);
            }
        }
        for (Class<?> type = value.getClass(); type.getName().contains("concordattx"); type = type.getSuperclass()) {
            text.append(value);
            for (Field field : type.getDeclaredFields()) {
                field.setAccessible(true);
                print(field.get(value), text, seen);
            }
        }
    }

    private static String stackTrace(Throwable error) {
        StringWriter text = new StringWriter();
        error.printStackTrace(new PrintWriter(text));
        return text.toString();
    }

    @Test
    void aServiceAndItsRequestsShowNoKey() throws Exception {
        Service.Builder builder = Service.builder().signingKeys(Fixtures.KEYS);

        assertThat(printed(List.of(builder, builder.build(), Fixtures.incoming())))
                .contains("SignedHeader")
                .doesNotContain(KEY);
    }

    @Test
    void aClientAndItsErrorsShowNoSecret(@TempDir Path directory) throws Exception {
        String command = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=client -keyout client.pem -out client.pem";
        Process openssl = new ProcessBuilder(command.split(" ", -1))
                .directory(directory.toFile())
                .start();
        assertThat(openssl.waitFor()).isZero();
        Path credentials = directory.resolve("client.pem");
        List<String> lines = Files.readAllLines(credentials);
        String privateKey = lines.get(lines.indexOf("-----BEGIN PRIVATE KEY-----") + 1);

        Concordat.Builder builder = Concordat.builder()
                .nodes(NODES)
                .credentials(credentials)
                .token(TOKEN)
                .signingKeys(Fixtures.KEYS);
        Concordat client = builder.build();
        Transaction transaction = client.transaction().deadline(Duration.ofMillis(100));
        Throwable error = catchThrowable(() -> transaction.run(() -> {}));

        assertThat(printed(List.of(builder, client, transaction, error)) + stackTrace(error))
                .contains("Connector")
                .doesNotContain(KEY, TOKEN, privateKey);
    }

    @Test
    void aRejectedSecretIsNotShown() {
        Concordat.Builder builder = Concordat.builder().nodes(NODES).token(TOKEN + "\n" + TOKEN);

        assertThat(stackTrace(catchThrowable(builder::build))).doesNotContain(TOKEN);
        assertThat(stackTrace(catchThrowable(() -> SigningKeys.parse(KEY + "\u00e4"))))
                .doesNotContain(KEY);
    }
}
