package io.github.concordattx.spring;

import static org.assertj.core.api.Assertions.assertThat;

import java.lang.reflect.Executable;
import java.lang.reflect.Field;
import java.lang.reflect.Modifier;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Arrays;
import java.util.Set;
import java.util.TreeSet;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;
import org.springframework.core.io.Resource;
import org.springframework.core.io.support.PathMatchingResourcePatternResolver;
import org.springframework.core.type.classreading.SimpleMetadataReaderFactory;

/** Detects accidental breaking changes to the public API of both artifacts, which api.txt lists. */
class PublicApiTest {
    @Test
    void nothingHasDisappeared() throws Exception {
        Set<String> present = new TreeSet<>();
        for (Resource file :
                new PathMatchingResourcePatternResolver().getResources("classpath*:io/github/concordattx/**/*.class")) {
            String name = new SimpleMetadataReaderFactory()
                    .getMetadataReader(file)
                    .getClassMetadata()
                    .getClassName();
            boolean isLibrary = !file.getURL().getPath().contains("/test-classes/");
            if (isLibrary && !name.contains(".internal.")) {
                describe(name).forEach(line -> present.add(line.replaceAll("io.github.concordattx.|java.lang.", "")));
            }
        }

        assertThat(present).noneMatch(line -> line.contains("internal."));

        // To change the API, copy this file over api.txt, and add an upgrade step to the changelog.
        Files.write(Path.of("target/api.txt"), present);
        assertThat(Files.readAllLines(Path.of("../api.txt"))).isNotEmpty().isSubsetOf(present);
    }

    private static Stream<String> describe(String name) throws ClassNotFoundException {
        Class<?> type = Class.forName(name, false, PublicApiTest.class.getClassLoader());
        if (!isPublic(type)) {
            return Stream.empty();
        }

        Stream<String> supertypes = Stream.<Class<?>>concat(
                        Stream.ofNullable(type.getSuperclass()), Arrays.stream(type.getInterfaces()))
                .map(supertype -> name + " is a " + supertype.getName());
        Stream<String> methods = Stream.<Executable>concat(
                        Arrays.stream(type.getConstructors()), Arrays.stream(type.getDeclaredMethods()))
                .filter(member -> !member.isSynthetic())
                .map(Executable::toGenericString);
        Stream<String> fields = Arrays.stream(type.getDeclaredFields()).map(Field::toGenericString);
        return Stream.concat(
                supertypes,
                Stream.concat(methods, fields)
                        .filter(line -> line.startsWith("public "))
                        .map(line -> line.replace("synchronized ", "")));
    }

    private static boolean isPublic(Class<?> type) {
        return type == null || (Modifier.isPublic(type.getModifiers()) && isPublic(type.getEnclosingClass()));
    }
}
