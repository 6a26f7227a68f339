package io.github.concordattx.internal.localtx;

import static org.assertj.core.api.Assertions.assertThat;

import io.github.concordattx.Fixtures;
import io.github.concordattx.internal.branch.SqlText;
import io.github.concordattx.internal.branch.Syntax;
import io.github.concordattx.internal.support.Json;
import java.io.IOException;
import java.util.Collections;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.function.Predicate;
import java.util.stream.IntStream;
import java.util.stream.Stream;
import org.junit.jupiter.api.DynamicTest;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.TestFactory;

class SqlTextTest {
    @TestFactory
    Stream<DynamicTest> agreesWithTheSharedCases() throws IOException {
        List<Json> cases =
                Fixtures.shared("statements.json").at("/cases").elements().toList();
        assertThat(cases).isNotEmpty();
        return cases.stream()
                .flatMap(c -> c.at("/on")
                        .elements()
                        .map(on -> DynamicTest.dynamicTest(
                                on.text() + ": " + c.at("/sql"),
                                () -> check(c, on.text().equals("mysql")))));
    }

    private static void check(Json c, boolean mysql) {
        String sql = c.at("/sql").text();
        Syntax syntax = mysql ? Syntax.MYSQL : Syntax.POSTGRES;
        String mode = c.at("/mode").value() instanceof String value ? value : null;
        assertThat(SqlTextScanner.scan(sql, syntax, Map.of()).has(SqlText.Form.NEEDS_MODE))
                .as(sql)
                .isEqualTo(mode != null);

        SqlText text = SqlTextScanner.scan(sql, syntax, Map.of(), mode);
        List<String> traits = text.traits().stream()
                .map(trait -> trait.name().toLowerCase(Locale.ROOT).replace('_', '-'))
                .toList();
        List<String> expected = Fixtures.strings(c.at("/traits"));

        boolean isRefused = !Collections.disjoint(expected, List.of("control", "notify", "session-lock"));
        if (isRefused) {
            assertThat(traits).as(sql).containsAll(expected);
            return;
        }
        assertThat(traits).as(sql).containsExactlyInAnyOrderElementsOf(expected);
        if (!mysql) {
            assertThat(text.localSettings())
                    .as(sql)
                    .containsExactlyInAnyOrderElementsOf(Fixtures.strings(c.at("/local")));
            assertThat(text.sessionSettings())
                    .as(sql)
                    .containsExactlyInAnyOrderElementsOf(Fixtures.strings(c.at("/session")));
        }
    }

    @Test
    void findsTheAccessesOfTheSharedCases() throws IOException {
        assertThat(Fixtures.shared("accesses.json").at("/cases").elements())
                .isNotEmpty()
                .allSatisfy(c -> {
                    String sql = c.at("/sql").text();
                    assertThat(SqlTextScanner.scan(sql, Syntax.MYSQL, Map.of()).accesses())
                            .as(sql)
                            .map(access -> access.name().toLowerCase(Locale.ROOT))
                            .isEqualTo(Fixtures.strings(c.at("/accesses")));
                });
    }

    @Test
    void parametersNameASettingButCannotInjectSql() {
        String sql = "SELECT '?', tags ?? 'a', set_config(?, ?, ?)";
        assertThat(SqlTextScanner.scan(sql, Syntax.POSTGRES, Map.of(1, "App.Tenant", 3, "true"))
                        .localSettings())
                .containsExactly("app.tenant");
        assertThat(SqlTextScanner.scan(sql, Syntax.POSTGRES, Map.of(1, "a'); --", 3, "true"))
                        .localSettings())
                .containsExactly(SqlText.UNKNOWN);
    }

    @Test
    void aShortTextIsScannedOnce() {
        String sql = "UPDATE accounts SET name = ? WHERE id = ?";
        SqlText first = SqlTextScanner.scan(sql, Syntax.POSTGRES, Map.of(1, "a"));
        assertThat(SqlTextScanner.scan(sql, Syntax.POSTGRES, Map.of(1, "b"))).isSameAs(first);
        assertThat(SqlTextScanner.scan(sql, Syntax.MYSQL, Map.of(1, "b"))).isNotEqualTo(first);
    }

    @Test
    void aRememberedScanEqualsANewOne() throws IOException {
        List<String> texts = Stream.concat(
                        Fixtures.shared("statements.json")
                                .at("/cases")
                                .elements()
                                .map(c -> c.at("/sql").text()),
                        Stream.of("DO 'BEGIN END'", "SELECT 1; DO 'BEGIN END'", "SET lock_timeout = '0'"))
                .map(sql -> sql.replaceAll("'[^']*'", "?"))
                .toList();

        for (String value : List.of("lock_timeout", "true", "false", "0", "BEGIN NOTIFY a; END")) {
            Map<Integer, String> parameters = Map.of(1, value, 2, value, 3, value);
            for (Syntax syntax : Syntax.values()) {
                assertThat(texts)
                        .allSatisfy(sql -> assertThat(SqlTextScanner.scan(sql, syntax, parameters))
                                .isEqualTo(SqlTextScanner.scan(sql, syntax, parameters, null)));
            }
        }
    }

    @Test
    void theCacheIsBounded() {
        ScanCache<Object> cache = new ScanCache<>(_ -> new Object());
        String longest = " ".repeat(ScanCache.LONGEST_TEXT);
        Object first = cache.get(longest);
        assertThat(cache.get(longest)).isSameAs(first);
        assertThat(cache.get(longest + " ")).isNotSameAs(cache.get(longest + " "));

        IntStream.range(0, ScanCache.MAX_TEXTS).forEach(i -> cache.get("SELECT " + i));
        assertThat(cache.get(longest)).isNotSameAs(first);
    }

    @Test
    void anEscapedCallMayWrite() {
        assertThat(SqlTextScanner.scan("{? = call debit(?)}", Syntax.POSTGRES, Map.of())
                        .traits())
                .containsExactly(SqlText.Trait.WRITE);
    }

    @Test
    void agreesWithTheSharedPlainReads() throws IOException {
        Json cases = Fixtures.shared("plain-reads.json");
        Predicate<String> isPlain =
                sql -> SqlTextScanner.scan(sql, Syntax.POSTGRES, Map.of()).isPlainRead();

        assertThat(PlainReads.WORDS).containsExactlyInAnyOrderElementsOf(Fixtures.strings(cases.at("/words")));
        assertThat(Fixtures.strings(cases.at("/plain"))).isNotEmpty().allMatch(isPlain);
        assertThat(Fixtures.strings(cases.at("/other"))).isNotEmpty().noneMatch(isPlain);
    }

    @Test
    void agreesWithTheSharedHandedOverReads() throws IOException {
        Json cases = Fixtures.shared("handed-over-reads.json");
        assertThat(HandedOverReads.WORDS).containsExactlyInAnyOrderElementsOf(Fixtures.strings(cases.at("/words")));
        for (Syntax syntax : Syntax.values()) {
            Predicate<String> isAllowed = sql -> SqlTextScanner.onlyReads(sql, syntax);
            assertThat(Fixtures.strings(cases.at("/allowed"))).isNotEmpty().allMatch(isAllowed);
            assertThat(Fixtures.strings(cases.at("/refused"))).isNotEmpty().noneMatch(isAllowed);
        }
    }

    @Test
    void similarRowsNeedFewTokens() {
        String sql = rows("(%1$d, lower('it''s %1$d'))", 1000);
        assertThat(SqlTokens.of(sql, false, "", Map.of()).tokens()).hasSizeLessThan(30);
    }

    @Test
    void similarRowsHideNoSetting() {
        SqlText text = SqlTextScanner.scan(rows("(set_config('app.s%d', '', true))", 4), Syntax.POSTGRES, Map.of());
        assertThat(text.localSettings()).hasSize(4);
    }

    private static String rows(String format, int count) {
        List<String> rows =
                IntStream.range(0, count).mapToObj(format::formatted).toList();
        return "VALUES " + String.join(", ", rows);
    }
}
