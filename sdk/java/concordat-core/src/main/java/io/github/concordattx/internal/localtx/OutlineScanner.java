package io.github.concordattx.internal.localtx;

import io.github.concordattx.internal.branch.ReadText;
import io.github.concordattx.internal.localtx.Outline.Target;
import io.github.concordattx.internal.localtx.SqlTokens.Kind;
import io.github.concordattx.internal.localtx.SqlTokens.Token;
import io.github.concordattx.internal.support.ErrorNames;
import java.nio.charset.StandardCharsets;
import java.security.MessageDigest;
import java.security.NoSuchAlgorithmException;
import java.util.ArrayList;
import java.util.Base64;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.StringJoiner;
import java.util.stream.Collectors;

/** Finds the {@link Outline} of SQL in one syntax. */
final class OutlineScanner {
    static final OutlineScanner POSTGRES = new OutlineScanner(false);
    static final OutlineScanner MYSQL = new OutlineScanner(true);

    private static final Set<String> VERBS = Set.of("insert", "update", "delete", "merge", "replace");
    private static final Set<String> MODIFIERS =
            Set.of("low_priority", "high_priority", "delayed", "ignore", "into", "only");
    private static final Set<String> CONSTANTS = Set.of("?", "null", "true", "false", "default");
    private static final Set<String> BEFORE_DIGITS = Set.of("-", "+", ".");
    private static final List<String> TWO_ROWS = List.of("(", "?", ")", ",", "(", "?", ")");

    private final boolean mysql;
    private final ScanCache<Outline> cache = new ScanCache<>(this::examine);

    private OutlineScanner(boolean mysql) {
        this.mysql = mysql;
    }

    Outline scan(String sql) {
        return cache.get(sql);
    }

    private Outline examine(String sql) {
        List<Token> tokens = new SqlReader(mysql, null).read(sql, Map.of());
        List<List<Token>> statements = SqlTextScanner.split(tokens);

        Set<Target> targets = new LinkedHashSet<>();
        statements.forEach(statement -> addTargets(statement, targets));
        Set<String> names = tokens.stream()
                .map(Token::name)
                .filter(name -> !name.isEmpty())
                .collect(Collectors.toUnmodifiableSet());
        boolean hasFrom = tokens.stream().anyMatch(token -> token.syntax().equals("from"));
        long selects =
                tokens.stream().filter(token -> token.syntax().equals("select")).count();

        boolean isPlain = statements.size() == 1 && SqlTextScanner.isPlainRead(sql, statements.getFirst(), mysql);
        ReadText read = isPlain ? ReadForms.of(sql, names, mysql) : null;
        return new Outline(
                shape(tokens),
                names,
                hasFrom,
                selects > 1,
                List.copyOf(targets),
                read,
                isPlain ? "" : withoutStrings(tokens));
    }

    private void addTargets(List<Token> statement, Set<Target> targets) {
        boolean hasWith = syntax(statement, 0).equals("with");
        for (int i = 0; i < (hasWith ? statement.size() : 1); i++) {
            String previous = syntax(statement, i - 1);
            if (!VERBS.contains(syntax(statement, i)) || !(i == 0 || previous.equals("(") || previous.equals(")"))) {
                continue;
            }

            if (syntax(statement, i).equals("delete")) {
                while (i < statement.size() && !syntax(statement, i).equals("from")) {
                    i++;
                }
            }
            while (MODIFIERS.contains(syntax(statement, i + 1))) {
                i++;
            }
            addTarget(statement, i + 1, targets);
        }
    }

    private void addTarget(List<Token> statement, int start, Set<Target> targets) {
        StringJoiner spelling = new StringJoiner(".");
        for (int i = start; i < statement.size() && !statement.get(i).name().isEmpty(); i += 2) {
            spelling.add(spell(statement.get(i)));
            if (!syntax(statement, i + 1).equals(".")) {
                targets.add(new Target(spelling.toString(), statement.get(i).name()));
                return;
            }
        }
    }

    private String spell(Token token) {
        String quote = mysql ? "`" : "\"";
        return token.kind() == Kind.QUOTED_NAME
                ? quote + token.text().replace(quote, quote + quote) + quote
                : token.text();
    }

    private String shape(List<Token> tokens) {
        List<String> parts = new ArrayList<>();
        for (Token token : tokens) {
            if (isConstant(token)) {
                addConstant(parts);
            } else if (!token.syntax().equals(";")) {
                parts.add(spell(token));
            }

            int size = parts.size();
            if (size >= TWO_ROWS.size()
                    && parts.subList(size - TWO_ROWS.size(), size).equals(TWO_ROWS)) {
                parts.subList(size - 4, size).clear();
            }
        }
        return digest(String.join(" ", parts));
    }

    /** Adds a question mark, unless it would only continue a number or a list. */
    private static void addConstant(List<String> parts) {
        while (!parts.isEmpty() && BEFORE_DIGITS.contains(parts.getLast())) {
            parts.removeLast();
        }
        int size = parts.size();
        if (size >= 2 && parts.getLast().equals(",") && parts.get(size - 2).equals("?")) {
            parts.removeLast();
        } else if (size == 0 || !parts.getLast().equals("?")) {
            parts.add("?");
        }
    }

    private static boolean isConstant(Token token) {
        String text = token.syntax();
        int first = text.startsWith("$") ? 1 : 0;
        return token.kind() == Kind.LITERAL
                || CONSTANTS.contains(text)
                || (first < text.length() && Character.isDigit(text.charAt(first)));
    }

    private static String digest(String text) {
        try {
            byte[] hash = MessageDigest.getInstance("SHA-256").digest(text.getBytes(StandardCharsets.UTF_8));
            return Base64.getEncoder().encodeToString(hash);
        } catch (NoSuchAlgorithmException e) {
            throw new IllegalStateException(ErrorNames.message("internal-error", "the JVM cannot compute SHA-256"), e);
        }
    }

    private static String withoutStrings(List<Token> tokens) {
        return tokens.stream()
                .filter(token -> token.kind() != Kind.LITERAL)
                .map(Token::text)
                .collect(Collectors.joining(" "));
    }

    private static String syntax(List<Token> statement, int index) {
        return index >= 0 && index < statement.size() ? statement.get(index).syntax() : "";
    }
}
