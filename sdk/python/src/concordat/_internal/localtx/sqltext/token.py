"""Splits SQL into statements and tokens, so that text in a literal or a comment is never mistaken for a keyword."""

import functools
import re
from collections.abc import Iterator
from typing import NamedTuple


class Token(NamedTuple):
    kind: str  # word, name (a quoted identifier), literal, parameter, symbol or unclosed (a quote and all the rest)
    text: str  # without quotes; words are lowercased
    position: int
    disputed_quote: str = ""  # its quote, if that follows a backslash whose meaning depends on the session's mode

    @property
    def keyword(self) -> str:
        """The text of a word or symbol, or "" for any other kind of token."""
        return self.text if self.kind in ("word", "symbol") else ""


_LETTER = r"(?:[A-Za-z_]|[^\x00-\x7f])"
# A letter, a digit, _ or $. A repeated group would need memory for each character of a word.
_WORD_PART = r"[^\x00-\x23%-/:-@\[-^`{-\x7f]"
_PARAMETER = r"""%[sbt] | %\([^()'"]*\)[sbt] | \$[0-9]+"""
_COMMON = rf"""
    | (?P<parameter> {_PARAMETER} )
    | (?P<word> (?:{_LETTER}|[0-9]){_WORD_PART}* )
    | (?P<symbol> :: | := | %% | . )
"""
_COMMENT_MARK = re.compile(r"/\*|\*/")

# Two or more values or rows in the middle of a list, which say nothing about a statement. A single one could be the
# second argument of set_config. The upper bounds limit the memory of a match.
_SPACE = r"[ \t\n\r]*"
_TYPE = r"""bigint|boolean|bytea|date|float|integer|jsonb?|smallint|text|uuid
    |(?:numeric|varchar)(?:\([0-9, ]*\))?|timestamp[ ]with(?:out)?[ ]time[ ]zone"""
_VALUE = rf"""{_SPACE} (?: {_PARAMETER} | -?[0-9]+(?:\.[0-9]+)? | '[^'\\]*' | (?ai:null|true|false|default) )
    (?: ::(?ai:{_TYPE}) )? {_SPACE}"""
_VALUES = re.compile(
    rf"(?: (?: {_VALUE} | {_SPACE} \( {_VALUE} (?: ,{_VALUE} ){{0,100}} \) {_SPACE} ) , ){{2,50}}", re.VERBOSE
)


def _quoted(quote: str, escaping: str = "") -> str:
    if quote in escaping:
        return rf"{quote}[^{quote}\\]*(?:(?:\\.|{quote}{quote})[^{quote}\\]*)*{quote}"
    return f"{quote}[^{quote}]*(?:{quote}{quote}[^{quote}]*)*{quote}"


@functools.cache
def _pattern(postgres: bool, escaping: str) -> re.Pattern[str]:
    single, double = _quoted("'", escaping), _quoted('"', escaping)
    postgres_rules = rf"""
          (?P<space> [ \t\n\r\f\v]+ | --[^\n\r]* )
        | (?P<comment> /\* )
        | (?P<dollar> \$(?:{_LETTER}(?:{_LETTER}|[0-9])*)?\$ )
        | (?P<literal> [Ee]{_quoted("'", "'")} | {single} )
        | (?P<name> {double} )
        | (?P<unclosed> ['"].* )"""

    # MariaDB and MySQL execute the contents of /*! */ and /*M! */ comments, so only their delimiters count as
    # whitespace. With ANSI_QUOTES, double quotes enclose a name, which matters only in a call.
    mysql_rules = rf"""
          (?P<space> [ \t\n\r\f\v]+ | (?:\#|--(?=\s|$))[^\n]* | /\*M?![0-9]* | /\*.*?\*/ | \*/(?!\*) )
        | (?P<name> {_quoted("`")} | {double}(?=\s*\() )
        | (?P<literal> {single} | {double} )
        | (?P<unclosed> ['"`].* )"""
    return re.compile((postgres_rules if postgres else mysql_rules) + _COMMON, re.VERBOSE | re.DOTALL)


def tokenize(sql: str, postgres: bool, escaping: str) -> Iterator[Token]:
    """``escaping`` lists the quotes within which a backslash is an escape character."""
    pattern = _pattern(postgres, escaping)
    position = 0
    while match := pattern.match(sql, position):
        kind, text = str(match.lastgroup), match[0]
        start, position = match.span()

        if kind == "comment":
            position = _end_of_comment(sql, start)
        elif kind == "dollar":
            # A dollar-quoted string, such as $tag$...$tag$, runs until its opening delimiter appears again.
            end = sql.find(text, position)
            body = sql[position:] if end < 0 else sql[position:end]
            position += len(body) + len(text)
            yield Token("literal", body, start)
        elif kind in ("literal", "name", "unclosed"):
            quoted = text.lstrip("Ee")
            quote = quoted[0]
            follows_mode = text[0] in ("'" if postgres else "'\"")
            is_disputed = follows_mode and "\\" in text and "\\" + quote in text.replace("\\\\", "")
            yield Token(kind, quoted[1:-1].replace(quote * 2, quote), start, quote if is_disputed else "")
        elif text == ",":
            yield Token(kind, text, start)
            while values := _VALUES.match(sql, position):
                position = values.end()
        elif kind != "space":
            yield Token(kind, text.lower() if kind == "word" else text, start)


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
    statements: list[list[Token]] = [[]]
    depth = 0  # inside a function's BEGIN ATOMIC ... END, a semicolon does not end the statement
    for token in tokens:
        statement, word = statements[-1], token.keyword
        if word == ";" and not depth:
            statements.append([])
            continue

        opens_body = word == "atomic" and [t.keyword for t in statement[:1] + statement[-1:]] == ["create", "begin"]
        if opens_body or (depth and word == "case"):
            depth += 1
        elif depth and word == "end":
            depth -= 1
        statement.append(token)
    return [statement for statement in statements if statement]
