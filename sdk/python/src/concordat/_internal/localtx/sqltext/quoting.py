"""Finds where the strings of a statement end, which depends on the session's mode if a backslash precedes a quote.

The text itself usually tells, because it is valid SQL in only one mode. Otherwise the library asks the server. See
"Statement scanning" in docs/design/libraries/localtx.md.
"""

import enum
import itertools

from .token import Token, tokenize


class _Validity(enum.IntEnum):
    """How much of a text a server could execute."""

    NOTHING = 0
    PART = 1  # the statements before a syntax error
    ALL = 2


def select_mode(postgres: bool) -> str:
    """Return the query for the mode that a Reader takes."""
    return "SHOW standard_conforming_strings" if postgres else "SELECT @@SESSION.sql_mode LIMIT 1"


class Reader:
    """Tokenizes SQL as the server will."""

    def __init__(self, postgres: bool, mode: str | None = None) -> None:
        self.needs_mode = False  # a text had several readings, and got the likeliest
        self.may_hide_write = False  # a text was invalid, unless one of its statements changes the mode for the next
        self._postgres = postgres

        # Each escaping lists the quotes within which a backslash is an escape character. The default is first.
        if mode is None:
            self._escapings = ["", "'"] if postgres else ["'\"", "'", ""]
        elif mode == "on" or "NO_BACKSLASH_ESCAPES" in mode:
            self._escapings = [""]
        else:
            self._escapings = ["'" if mode == "off" or "ANSI_QUOTES" in mode else "'\""]

    def read(self, sql: str, keeps_rows: bool = False) -> list[Token]:
        default, *others = self._escapings
        readings = [tokenize(sql, self._postgres, default, keeps_rows)]
        disputed = "\\" in sql and {token.disputed_quote for token in readings[0]} - {""}
        if not disputed:
            return readings[0]

        for escaping in others:
            if any((quote in escaping) != (quote in default) for quote in disputed):
                readings.append(tokenize(sql, self._postgres, escaping, keeps_rows))

        validities = [_validity(tokens) for tokens in readings]
        self.needs_mode |= sum(validity > _Validity.NOTHING for validity in validities) > 1
        self.may_hide_write |= _Validity.ALL not in validities
        return readings[validities.index(max(validities))]


def _validity(tokens: list[Token]) -> _Validity:
    """Look for the signs of a wrong escaping: a quote without a partner, or a backslash outside a string."""
    result = _Validity.NOTHING
    for token, following in itertools.zip_longest(tokens, tokens[1:]):
        is_null = following is not None and following.keyword == "n"  # \N in MariaDB
        if token.kind == "unclosed" or (token.keyword == "\\" and not is_null):
            return result
        if token.keyword == ";":
            result = _Validity.PART
    return _Validity.ALL
