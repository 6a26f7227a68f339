"""Finds the tables of writes and the shapes of reads, as specified by sdk/testdata/read-waits.json."""

import functools
import re

from ...branch.statement import Read
from .quoting import Reader
from .token import Token, keyword_at, name_at, split

_VERBS = frozenset(("insert", "update", "delete", "merge", "replace"))
_MODIFIERS = frozenset(("low_priority", "high_priority", "delayed", "ignore", "into", "only"))
_COLLECTS_ROWS = frozenset(("group", "group_concat", "distinct", "join", "over"))
_CONSTANT_WORDS = frozenset(("null", "true", "false", "default"))

# These patterns match a text's tokens, joined by spaces, with "?" for each constant and parameter.
_DECORATED = re.compile(r"(?:- )?\?(?: \. \?)?(?: :: \w+(?: with(?:out)? time zone| \( \?(?: , \?)? \))?)?")
_VALUES = re.compile(r"\?(?: , \?)++")
_ROWS = re.compile(r"\( \? \)(?: , \( \? \))++")
_LONGEST_CACHED_TEXT = 10_000


def find_targets(tokens: list[Token], sql: str) -> dict[str, str]:
    """Return ``Statement.targets`` for one statement of the text ``sql``."""
    if tokens[0].keyword == "with":
        verbs = [i + 1 for i, token in enumerate(tokens) if token.keyword in ("(", ")")]
    else:
        verbs = [0]

    targets = {}
    for verb in verbs:
        if keyword_at(tokens, verb) in _VERBS and (parts := _target(tokens, verb)):
            spelled = (part.text if part.kind == "word" else sql[part.position : part.end] for part in parts)
            targets[".".join(spelled)] = parts[-1].text.lower()
    return targets


def _target(tokens: list[Token], verb: int) -> list[Token]:
    """Return the parts of the name that follows a verb."""
    i = verb + 1
    if tokens[verb].keyword == "delete":
        while name_at(tokens, i) or keyword_at(tokens, i) in (",", ".", "*"):  # MySQL's aliases precede FROM
            i += 1
            if tokens[i - 1].keyword == "from":
                break
        else:
            return []
    while keyword_at(tokens, i) in _MODIFIERS:
        i += 1

    parts = []
    while name_at(tokens, i):
        parts.append(tokens[i])
        if keyword_at(tokens, i + 1) != ".":
            break
        i += 2
    return parts


def describe_read(tokens: list[Token]) -> Read:
    words = [token.keyword for token in tokens]
    may_use_temporary_table = words.count("select") > 1 or not _COLLECTS_ROWS.isdisjoint(words)
    return Read(_shape(tokens), identifiers(tokens), "from" in words, may_use_temporary_table, tokens[-1].end)


def identifiers(tokens: list[Token]) -> frozenset[str]:
    return frozenset(
        token.text.lower() for token in tokens if token.kind in ("word", "name") and not _is_constant(token)
    )


def shape_of(sql: str, postgres: bool) -> int:
    return _shape(Reader(postgres).read(sql))


def _is_constant(token: Token) -> bool:
    return token.kind in ("literal", "parameter") or token.keyword[:1].isdigit() or token.keyword in _CONSTANT_WORDS


def _shape(tokens: list[Token]) -> int:
    text = " ".join(["?" if _is_constant(token) else token.text for token in tokens])
    return hash(_ROWS.sub("( ? )", _VALUES.sub("?", _DECORATED.sub("?", text))))


def locking_form(sql: str, clause: str) -> str:
    """Add a locking clause to a plain read of MariaDB or MySQL, and to each of its subqueries."""
    ends = _cached_query_ends(sql) if len(sql) <= _LONGEST_CACHED_TEXT else _query_ends(sql)
    return f" {clause}".join(sql[start:end] for start, end in zip([0, *ends], [*ends, None], strict=True))


def _query_ends(sql: str) -> list[int]:
    tokens = split(Reader(postgres=False).read(sql, keeps_rows=True))[0]
    ends = []
    opened: list[bool] = []  # for each open parenthesis, whether it encloses a query
    for i, token in enumerate(tokens):
        if token.keyword == "(":
            opened.append(keyword_at(tokens, i + 1) in ("select", "with"))
        elif token.keyword == ")" and opened and opened.pop():
            ends.append(tokens[i - 1].end)
    return [*ends, tokens[-1].end] if tokens[0].keyword in ("select", "with") else ends


_cached_query_ends = functools.lru_cache(maxsize=1024)(_query_ends)
