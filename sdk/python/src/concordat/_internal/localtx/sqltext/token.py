"""Splits SQL into statements and tokens, so that text in a literal or a comment is never mistaken for a keyword."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import NamedTuple


class Token(NamedTuple):
    kind: str  # word, name (a quoted identifier), literal, parameter or symbol
    text: str  # without quotes; words are lowercased
    position: int

    @property
    def keyword(self) -> str:
        """The text of a word or symbol, or "" for any other kind of token."""
        return self.text if self.kind in ("word", "symbol") else ""


_LETTER = r"(?:[A-Za-z_]|[^\x00-\x7f])"
_COMMON = rf"""
    | (?P<parameter> %[sbt] | %\([^()'"]*\)[sbt] | \$[0-9]+ )
    | (?P<word> (?:{_LETTER}|[0-9])(?:{_LETTER}|[0-9$])* )
    | (?P<symbol> :: | := | %% | . )
"""
_POSTGRES = re.compile(
    rf"""
      (?P<space> [ \t\n\r\f\v]+ | --[^\n\r]* )
    | (?P<comment> /\* )
    | (?P<dollar> \$(?:{_LETTER}(?:{_LETTER}|[0-9])*)?\$ )
    | (?P<literal> [Ee]'[^'\\]*(?:(?:\\.|'')[^'\\]*)*' | '[^']*(?:''[^']*)*' )
    | (?P<name> "[^"]*(?:""[^"]*)*" )
    {_COMMON}""",
    re.VERBOSE | re.DOTALL,
)
# MariaDB and MySQL execute the contents of /*! */ and /*M! */ comments, so only their delimiters count as whitespace.
_MYSQL = re.compile(
    rf"""
      (?P<space> [ \t\n\r\f\v]+ | (?:\#|--(?=\s|$))[^\n]* | /\*M?![0-9]* | /\*.*?\*/ | \*/(?!\*) )
    | (?P<literal> '[^'\\]*(?:(?:\\.|'')[^'\\]*)*' | "[^"\\]*(?:(?:\\.|"")[^"\\]*)*" )
    | (?P<name> `[^`]*(?:``[^`]*)*` )
    {_COMMON}""",
    re.VERBOSE | re.DOTALL,
)
_COMMENT_MARK = re.compile(r"/\*|\*/")


def tokenize(sql: str, postgres: bool) -> Iterator[Token]:
    pattern = _POSTGRES if postgres else _MYSQL
    position = 0
    while match := pattern.match(sql, position):
        kind, text = str(match.lastgroup), match[0]
        start, position = match.span()

        if kind == "comment":
            position = _end_of_comment(sql, start)
        elif kind == "dollar":
            # A dollar-quoted string, such as $tag$...$tag$, runs until its opening delimiter appears again.
            body = sql[position:].partition(text)[0]
            position += len(body) + len(text)
            yield Token("literal", body, start)
        elif kind in ("literal", "name"):
            quote = text[-1]
            yield Token(kind, text.lstrip("Ee")[1:-1].replace(quote * 2, quote), start)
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


def split(sql: str, postgres: bool) -> list[list[Token]]:
    """Return the tokens of each non-empty statement."""
    statements: list[list[Token]] = [[]]
    depth = 0  # inside a function's BEGIN ATOMIC ... END, a semicolon does not end the statement
    for token in tokenize(sql, postgres):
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
