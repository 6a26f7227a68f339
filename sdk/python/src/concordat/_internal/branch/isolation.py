"""Isolation levels."""

import re
from dataclasses import dataclass
from typing import Literal, get_args

Isolation = Literal["READ UNCOMMITTED", "READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"]
LEVELS: tuple[Isolation, ...] = get_args(Isolation)  # from weakest to strictest


def check_level(option: object) -> None:
    if option is not None and option not in LEVELS:
        raise ValueError(f"isolation must be one of {LEVELS}, not {option!r}")


def parse_level(value: object) -> Isolation | None:
    """Convert a driver's or database's representation of an isolation level to its standard SQL name."""
    if value is None:
        return None

    # psycopg2 numbers the levels from 1 (READ COMMITTED) to 3 (SERIALIZABLE), and uses 4 for READ UNCOMMITTED.
    if type(value) is int:
        return LEVELS[value % 4]
    name = re.sub("[_-]", " ", str(getattr(value, "name", value)).upper())
    return next((level for level in LEVELS if level == name), None)


def strictest(*levels: Isolation | None) -> Isolation | None:
    return next((level for level in reversed(LEVELS) if level in levels), None)


@dataclass
class KnownIsolation:
    """What a branch knows about its level."""

    level: Isolation | None = None  # None means the session's default level
    default_level: Isolation | None = None  # the session's default level, if the begin has found it
    # Whether REPEATABLE READ prevents lost updates, from begin_branch until the transaction starts.
    has_snapshot_isolation: bool | None = None
    # The session's level is REPEATABLE READ, which the branch also reports, but it runs at READ COMMITTED to give
    # autocommit statements a snapshot each.
    runs_read_committed: bool = False
