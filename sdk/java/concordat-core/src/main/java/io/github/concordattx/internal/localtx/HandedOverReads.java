package io.github.concordattx.internal.localtx;

import io.github.concordattx.internal.localtx.SqlTokens.Token;
import java.util.List;
import java.util.Set;
import java.util.regex.Pattern;
import java.util.stream.Collectors;
import java.util.stream.Stream;

/**
 * Recognizes the statements that a task may send without its run's context: plain reads, and the commands with which a
 * pool or an ORM manages its session. The rules are specified by {@code sdk/testdata/handed-over-reads.json}.
 */
final class HandedOverReads {
    /** The built-in functions of any supported database that are allowed besides those of {@link PlainReads}. */
    static final Set<String> WORDS = Set.of("""
            against age array_length array_position array_to_string ascii bit_length btrim cardinality ceil ceiling
            char_length character_length chr concat_ws convert convert_tz cume_dist curdate current_database
            current_date current_schema current_setting current_time current_timestamp curtime database date date_add
            date_format date_part date_sub datediff day dayofmonth dayofweek dayofyear every exp first_value floor
            format from_unixtime generate_series group_concat hour if ifnull index initcap instr interval isnull
            json_array json_arrayagg json_contains json_extract json_object json_objectagg json_unquote json_value
            jsonb_array_elements jsonb_array_length jsonb_extract_path_text jsonb_path_exists jsonb_typeof lag
            last_value lead left ln localtime localtimestamp locate log lpad ltrim make_date make_interval match md5
            minute mod month ntile octet_length overlay partition percent_rank percentile_cont percentile_disc
            pg_advisory_unlock_all position power quarter rand random regexp_like regexp_replace repeat replace
            reverse right rpad rtrim second set_config sign split_part sqrt starts_with stddev str_to_date strpos
            substr substring_index time timestampadd timestampdiff timezone to_char to_date to_number to_regtype
            to_timestamp trunc truncate unix_timestamp utc_timestamp variance version week year
            """.split("\\s+"));

    private static final Set<String> ALL_WORDS =
            Stream.concat(PlainReads.WORDS.stream(), WORDS.stream()).collect(Collectors.toSet());

    private static final Pattern COMMAND = Pattern.compile("(\\( )*(select|with|values|table) "
            + "|(begin(?! not atomic)|start transaction|commit(?! prepared)|rollback(?! prepared)|savepoint|release"
            + "|show|use|close|deallocate|discard|unlisten|reset(?! (binary|master|persist|replica|slave) (?!\\.))"
            + "|set(?! (statement|password|default) [^.]"
            + "|( .* ,)? (@ @ (global|persist|persist_only) |(global|persist|persist_only) [^.,]))) ");

    private static final Pattern EFFECT =
            Pattern.compile(" ((for|for key|no key) (update|share)|in share mode|into|next value for) "
                    + "|([()]| (set|using) \\S+) ((insert|delete) (?![(),])|update (?![),]))");

    private HandedOverReads() {}

    static boolean matches(List<Token> statement) {
        String outline = statement.stream()
                .map(token -> token.syntax().isEmpty() ? "? " : token.syntax() + " ")
                .collect(Collectors.joining());
        return statement.isEmpty()
                || (COMMAND.matcher(outline).lookingAt()
                        && !EFFECT.matcher(outline).find()
                        && PlainReads.onlyCalls(ALL_WORDS, statement));
    }
}
