"""Splits SQL into statements and tokens, so that text in a literal or a comment is never mistaken for a keyword."""

import functools
import re
from dataclasses import dataclass

from .runs import PARAMETER, VALUE_RUNS, end_of_runs, runs_for

_LONGEST_KEYWORD = 64  # a hexadecimal literal is a word too, and can be far longer
_CLAUSES = frozenset(("select", "from", "by", "returning"))


@dataclass(slots=True)
class Token:
    kind: str  # word, name (a quoted identifier), literal, parameter, symbol or unclosed (a quote and all the rest)
    text: str  # without quotes; words are lowercased
    position: int
    end: int
    keyword: str = ""  # the text of a word or symbol, up to _LONGEST_KEYWORD
    disputed_quote: str = ""  # its quote, if that follows a backslash whose meaning depends on the session's mode


_LETTER = r"(?:[A-Za-z_]|[^\x00-\x7f])"
# A letter, a digit, _ or $. A repeated group would need memory for each character of a word.
_WORD_PART = r"[^\x00-\x23%-/:-@\[-^`{-\x7f]"
_COMMON = rf"""
    | (?P<parameter> {PARAMETER} )
    | (?P<word> (?:{_LETTER}|[0-9]){_WORD_PART}* )
    | (?P<symbol> :: | := | %% | . )
"""
_COMMENT_MARK = re.compile(r"/\*|\*/")
# The escapes of a PostgreSQL string. The others, such as \x61, stay as they are, and no valid name contains them.
_ESCAPES = {"''": "'", r"\'": "'", r"\"": '"', "\\\\": "\\", r"\n": "\n", r"\r": "\r", r"\t": "\t"}
_ESCAPE = re.compile("|".join(map(re.escape, _ESCAPES)))


def _quoted(quote: str, escaping: str = "") -> str:
    # A repetition that could backtrack would need memory for each escape.
    if quote in escaping:
        return rf"{quote}[^{quote}\\]*+(?:(?:\\.|{quote}{quote})[^{quote}\\]*+)*+{quote}"
    return f"{quote}[^{quote}]*+(?:{quote}{quote}[^{quote}]*+)*+{quote}"


@functools.cache
def _pattern(postgres: bool, escaping: str) -> re.Pattern[str]:
    single, double = _quoted("'", escaping), _quoted('"', escaping)
    postgres_rules = rf"""
          (?P<space> --[^\n\r]* )
        | (?P<comment> /\* )
        | (?P<dollar> \$(?:{_LETTER}(?:{_LETTER}|[0-9])*)?\$ )
        | (?P<literal> [Ee]{_quoted("'", "'")} | {single} )
        | (?P<name> {double} )
        | (?P<unclosed> ['"].* )"""

    # MariaDB and MySQL execute the contents of /*! */ and /*M! */ comments, so only their delimiters count as
    # whitespace. With ANSI_QUOTES, double quotes enclose a name, which matters only in a call.
    mysql_rules = rf"""
          (?P<space> (?:\#|--(?![^\x00-\x20]))[^\n]* | /\*(?!M?!).*?(?:\*/|\Z) )
        | (?P<executable> /\*M?![0-9]* )
        | (?P<end> \*/ )
        | (?P<name> {_quoted("`")} | {double}(?=\s*\() )
        | (?P<literal> {single} | {double} )
        | (?P<unclosed> ['"`].* )"""
    rules = (postgres_rules if postgres else mysql_rules) + _COMMON
    return re.compile(rf"[ \t\n\r\f\v]*+ (?: {rules} )", re.VERBOSE | re.DOTALL)


def tokenize(sql: str, postgres: bool, escaping: str, keeps_rows: bool = False) -> list[Token]:
    """``escaping`` lists the quotes within which a backslash is an escape character.

    Unless ``keeps_rows`` is set, a row or a subquery is dropped if it repeats the previous one.
    """
    next_match = _pattern(postgres, escaping).match
    runs = runs_for(sql, postgres)
    tokens: list[Token] = []
    opened: list[int] = []  # the indexes of the open parentheses
    row = 0  # the index of the parenthesis that was closed last
    constants_matter = keeps_rows  # they do in the arguments of set_config
    has_from = lists_tables = False  # a list of qualified tables looks like a run of columns
    in_executable = False  # inside /*! */
    position = 0
    while match := next_match(sql, position):
        kind = match.lastgroup or ""
        start, position = match.span(kind)
        text = sql[start:position]

        if kind in ("word", "symbol"):
            text = text.lower()
            tokens.append(Token(kind, text, start, position, text[:_LONGEST_KEYWORD]))
            if text == "(":
                opened.append(len(tokens) - 1)
                constants_matter |= len(tokens) > 1 and tokens[-2].text.lower() == "set_config"
            elif text == ")":
                row = opened.pop() if opened else 0
                lists_tables = has_from
            elif text in _CLAUSES:
                lists_tables = text == "from"
                has_from |= lists_tables
            elif text == "," and not constants_matter and _repeats_previous_row(tokens, row):
                del tokens[row:]

            if text in runs:
                position = end_of_runs(sql, position, VALUE_RUNS if lists_tables and text == "," else runs[text])
        elif kind == "parameter":
            tokens.append(Token(kind, text, start, position))
        elif kind == "comment":
            position = _end_of_comment(sql, start)
        elif kind == "end" and not in_executable:  # a comment may start here, as in 2*/* c */3
            tokens.append(Token("symbol", "*", start, start + 1, "*"))
            position -= 1
        elif kind in ("executable", "end"):
            in_executable = kind == "executable"
        elif kind == "dollar":
            # A dollar-quoted string, such as $tag$...$tag$, runs until its opening delimiter appears again.
            end = sql.find(text, position)
            body = sql[position:] if end < 0 else sql[position:end]
            position += len(body) + len(text)
            tokens.append(Token("literal", body, start, position))
        elif kind != "space":
            quoted = text.lstrip("Ee")
            quote = quoted[0]
            follows_mode = text[0] in ("'" if postgres else "'\"")
            is_disputed = follows_mode and "\\" in text and "\\" + quote in text.replace("\\\\", "")
            if postgres and kind == "literal" and (escaping or not follows_mode):  # it may be the body of a DO block
                value = _ESCAPE.sub(lambda escape: _ESCAPES[escape[0]], quoted[1:-1])
            else:
                value = quoted[1:-1].replace(quote * 2, quote)
            tokens.append(Token(kind, value, start, position, "", quote if is_disputed else ""))
    return tokens


def _repeats_previous_row(tokens: list[Token], start: int) -> bool:
    """Return whether the tokens end with a row and a comma, which differ from those before them only in constants."""
    length = len(tokens) - start
    if start < length or tokens[-2].keyword != ")":
        return False

    # From the end, the comparison stops within the shorter row, however deeply the other is nested.
    return all(_are_alike(tokens[i - length], tokens[i]) for i in reversed(range(start, len(tokens))))


def _are_alike(first: Token, second: Token) -> bool:
    if first.kind != second.kind or first.disputed_quote != second.disputed_quote:
        return False
    if first.text == second.text:
        return first.keyword != ";"
    return first.kind in ("literal", "parameter") or (first.keyword.isdigit() and second.keyword.isdigit())


def _end_of_comment(sql: str, start: int) -> int:
    """Return the position just after a PostgreSQL block comment, which may contain nested comments."""
    depth = 0
    for mark in _COMMENT_MARK.finditer(sql, start):
        depth += 1 if mark[0] == "/*" else -1
        if depth == 0:
            return mark.end()
    return len(sql)


def split(tokens: list[Token]) -> list[list[Token]]:
    """Return the tokens of each non-empty statement."""
    if ";" not in [token.keyword for token in tokens]:
        return [tokens] if tokens else []

    statements: list[list[Token]] = [[]]
    in_body = False  # inside a function's BEGIN ATOMIC ... END, a semicolon does not end the statement
    for token in tokens:
        statement, word = statements[-1], token.keyword
        if word == ";" and not in_body:
            statements.append([])
            continue

        if word == "atomic" and [t.keyword for t in statement[:1] + statement[-1:]] == ["create", "begin"]:
            in_body = True
        elif in_body and word == "end" and statement[-1].keyword in (";", "atomic"):
            in_body = False
        statement.append(token)
    return [statement for statement in statements if statement]


def keyword_at(tokens: list[Token], index: int) -> str:
    """Return the word or symbol at an index, or "" if the token is neither, or the index is out of range."""
    return tokens[index].keyword if 0 <= index < len(tokens) else ""


def name_at(tokens: list[Token], index: int) -> str:
    """Return the identifier at an index in lower case, or "" if there is none."""
    return tokens[index].text.lower() if 0 <= index < len(tokens) and tokens[index].kind in ("word", "name") else ""
