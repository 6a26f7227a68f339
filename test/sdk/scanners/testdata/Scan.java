package io.github.concordattx.internal.localtx;

import static java.nio.charset.StandardCharsets.UTF_8;

import io.github.concordattx.internal.branch.SqlText;
import io.github.concordattx.internal.branch.Syntax;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.util.Base64;
import java.util.Locale;
import java.util.Map;
import java.util.StringJoiner;

/** Runs the Java library's scanner. */
final class Scan {
    private Scan() {}

    static void main() {
        new BufferedReader(new InputStreamReader(System.in, UTF_8)).lines().forEach(line -> IO.println(scan(line)));
    }

    private static String scan(String line) {
        String[] fields = line.split("\t", -1);
        Syntax syntax = fields[0].equals("mysql") ? Syntax.MYSQL : Syntax.POSTGRES;
        String mode = fields[1].equals("?") ? null : fields[1];
        String sql = new String(Base64.getDecoder().decode(fields[2]), UTF_8);

        long start = System.nanoTime();
        SqlText text = SqlTextScanner.scan(sql, syntax, Map.of(), mode);
        boolean onlyReads = SqlTextScanner.onlyReads(sql, syntax);
        StringJoiner words = new StringJoiner(" ").add(Long.toString(System.nanoTime() - start));

        text.traits().forEach(trait -> words.add(word(trait)));
        text.localSettings().forEach(name -> words.add("local=" + name));
        text.sessionSettings().forEach(name -> words.add("session=" + name));
        text.accesses().forEach(access -> words.add("access=" + word(access)));
        words.add(text.isPlainRead() ? "plain-read" : "");
        words.add(text.has(SqlText.Form.NEEDS_MODE) ? "needs-mode" : "");
        words.add(onlyReads ? "handed-over-read" : "");
        return words.toString();
    }

    private static String word(Enum<?> value) {
        return value.name().toLowerCase(Locale.ROOT).replace('_', '-');
    }
}
