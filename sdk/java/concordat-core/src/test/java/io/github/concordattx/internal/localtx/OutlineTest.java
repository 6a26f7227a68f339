package io.github.concordattx.internal.localtx;

import static org.assertj.core.api.Assertions.assertThat;

import io.github.concordattx.Fixtures;
import io.github.concordattx.internal.branch.SqlText;
import io.github.concordattx.internal.branch.StoredCode;
import io.github.concordattx.internal.branch.Syntax;
import io.github.concordattx.internal.support.Json;
import java.io.IOException;
import java.util.ArrayList;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.function.Predicate;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.EnumSource;

class OutlineTest {
    private final Json shared = Fixtures.shared("read-waits.json");

    OutlineTest() throws IOException {}

    private List<Json> cases(String section, Syntax syntax) {
        List<Json> cases = shared.at(section)
                .elements()
                .filter(c ->
                        Fixtures.strings(c.at("/on")).contains(syntax.name().toLowerCase(Locale.ROOT)))
                .toList();
        assertThat(cases).isNotEmpty();
        return cases;
    }

    private static Outline outline(Json c, Syntax syntax) {
        return SqlTextScanner.outline(c.at("/sql").text(), syntax);
    }

    @ParameterizedTest
    @EnumSource
    void findsTheSharedTargets(Syntax syntax) {
        assertThat(cases("/targets", syntax)).allSatisfy(c -> {
            List<Outline.Target> targets = outline(c, syntax).targets();
            assertThat(targets).map(Outline.Target::spelling).isEqualTo(Fixtures.strings(c.at("/targets")));
            assertThat(targets).map(Outline.Target::table).isEqualTo(Fixtures.strings(c.at("/tables")));
        });
    }

    @ParameterizedTest
    @EnumSource
    void findsTheSharedNames(Syntax syntax) {
        assertThat(cases("/names", syntax)).allSatisfy(c -> {
            Outline outline = outline(c, syntax);
            assertThat(outline.hasFrom()).isEqualTo(c.at("/from").value());
            assertThat(Fixtures.strings(c.at("/names"))).allMatch(outline.names()::contains);
            assertThat(Fixtures.strings(c.at("/others"))).noneMatch(outline.names()::contains);
        });
    }

    @ParameterizedTest
    @EnumSource
    void agreesWithTheSharedShapes(Syntax syntax) {
        List<String> all = new ArrayList<>();
        for (Json group : cases("/shapes", syntax)) {
            List<String> shapes = Fixtures.strings(group.at("/sql")).stream()
                    .map(sql -> SqlTextScanner.outline(sql, syntax).shape())
                    .distinct()
                    .toList();
            assertThat(shapes).as(group.toString()).hasSize(1);
            all.addAll(shapes);
        }
        assertThat(all).doesNotHaveDuplicates();
    }

    @Test
    void agreesWithTheSharedPlainReadsOfMysql() throws IOException {
        Predicate<String> isPlain =
                sql -> SqlTextScanner.outline(sql, Syntax.MYSQL).read() != null;

        assertThat(PlainReads.MYSQL_WORDS)
                .containsExactlyInAnyOrderElementsOf(
                        Fixtures.strings(Fixtures.shared("plain-reads.json").at("/mysql_words")));
        assertThat(Fixtures.strings(shared.at("/mysql_plain"))).isNotEmpty().allMatch(isPlain);
        assertThat(Fixtures.strings(shared.at("/mysql_other"))).isNotEmpty().noneMatch(isPlain);
    }

    @Test
    void agreesWithTheSharedLockingForms() {
        assertThat(shared.at("/locking").elements())
                .isNotEmpty()
                .allSatisfy(c -> assertThat(outline(c, Syntax.MYSQL).read().locking("CLAUSE"))
                        .isEqualTo(c.at("/locking").text()));
    }

    @Test
    void addsTheSharedAccessesOfStoredCode() {
        Json patterns = shared.at("/patterns");
        StoredCode code = StoredCode.parse(
                String.join(
                        "\t",
                        patterns.at("/locking").text(),
                        patterns.at("/reading").text(),
                        patterns.at("/gaps").text()),
                StoredCode.NONE);

        assertThat(shared.at("/stored_code").elements()).isNotEmpty().allSatisfy(c -> {
            SqlText text = SqlTextScanner.scan(c.at("/sql").text(), Syntax.MYSQL, Map.of());
            assertThat(Accesses.withStoredCode(text, code, () -> outline(c, Syntax.MYSQL))
                            .accesses())
                    .map(access -> access.name().toLowerCase(Locale.ROOT))
                    .isEqualTo(Fixtures.strings(c.at("/accesses")));
        });
    }

    @Test
    void placeholdersBecomeThoseOfPostgres() {
        String sql = "SELECT '?', a ?? 'b' /* ? */ FROM t WHERE c IN (?, ?, ?, ?) AND d = ?::int; -- note";
        assertThat(SqlTextScanner.outline(sql, Syntax.POSTGRES).read().numbered())
                .isEqualTo("SELECT '?', a ? 'b' /* ? */ FROM t WHERE c IN ($1, $2, $3, $4) AND d = $5::int");
        assertThat(SqlTextScanner.outline("SELECT a FROM t WHERE b = {d '2030-01-01'}", Syntax.POSTGRES)
                        .read()
                        .numbered())
                .isNull();
    }
}
