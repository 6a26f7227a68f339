"""Finds the accesses that a statement of MariaDB or MySQL gains through triggers, views and routines."""

import functools

from ...branch.statement import Access, Statement
from ...branch.stored_code import StoredCode, matches
from .quoting import Reader
from .tables import identifiers

_LONGEST_CACHED_TEXT = 10_000


def accesses_with(code: StoredCode, statement: Statement) -> list[Access]:
    """Return a statement's own accesses, followed by those of the stored code that it names."""
    gained: list[Access] = []
    if "write" in statement.traits and (code.reading or code.gaps):
        scan = _cached_scan if len(statement.text) <= _LONGEST_CACHED_TEXT else _scan
        text, names = scan(statement.text)
        subjects = [text, *(names if "join" in statement.accesses else statement.targets.values())]
        if any(matches(code.reading, subject) for subject in subjects):
            gained.append("read")
        if any(matches(code.gaps, subject) for subject in subjects):
            gained.append("join")
    elif matches(code.gaps, statement.text):
        gained.append("join")
    if "join" not in gained and matches(code.locking, statement.text):
        gained.append("lock")
    return statement.accesses + [access for access in dict.fromkeys(gained) if access not in statement.accesses]


def _scan(sql: str) -> tuple[str, frozenset[str]]:
    """Return a text without its string constants, and its identifiers."""
    tokens = Reader(postgres=False).read(sql)
    return " ".join([token.text for token in tokens if token.kind != "literal"]), identifiers(tokens)


_cached_scan = functools.lru_cache(maxsize=1024)(_scan)
