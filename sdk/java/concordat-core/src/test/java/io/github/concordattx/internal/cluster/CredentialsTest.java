package io.github.concordattx.internal.cluster;

import static org.assertj.core.api.Assertions.assertThat;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.StandardCopyOption;
import java.nio.file.attribute.FileTime;
import java.util.List;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

/** The suite in test/sdk checks that a node then sees the new certificate. */
class CredentialsTest {
    @TempDir
    private Path directory;

    @ParameterizedTest
    @ValueSource(strings = {"tls.crt", "tls.key", "ca.crt"})
    void aFileThatIsRewrittenIsNoticed(String renewed) throws IOException {
        for (String name : List.of("tls.crt", "tls.key", "ca.crt")) {
            writeOld(name);
        }
        List<Credentials.Version> before = Credentials.versions(directory, null);
        assertThat(Credentials.versions(directory, null)).isEqualTo(before);

        Files.writeString(directory.resolve(renewed), "new");
        assertThat(Credentials.versions(directory, null)).isNotEqualTo(before);
    }

    @Test
    void aFileThatIsReplacedIsNoticedDespiteTheSameTimeAndSize() throws IOException {
        Path file = writeOld("client.pem");
        List<Credentials.Version> asCredentials = Credentials.versions(file, null);
        List<Credentials.Version> asCa = Credentials.versions(null, file);

        Files.move(writeOld("next.pem"), file, StandardCopyOption.REPLACE_EXISTING);
        assertThat(Credentials.versions(file, null)).isNotEqualTo(asCredentials);
        assertThat(Credentials.versions(null, file)).isNotEqualTo(asCa);
    }

    private Path writeOld(String name) throws IOException {
        return Files.setLastModifiedTime(Files.writeString(directory.resolve(name), "old"), FileTime.fromMillis(0));
    }
}
