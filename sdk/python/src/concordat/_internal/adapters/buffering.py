"""Replaces cursors that stream their rows, and says so when that costs memory.

An unbuffered cursor would block the request's other statements. A server-side one would compute its later rows with the
settings of other local transactions, and PostgreSQL cannot prepare a transaction that has declared one WITH HOLD. The
``streaming`` module decides when a query may use a server-side cursor after all.
"""

import sys
from typing import Any, Final

from ..request.warnings import Warnings
from ..wire.problem import Problem
from .call_site import call_site

_UNBUFFERED: Final = ("SSCursor", "SSDictCursor")  # the unbuffered cursor classes of PyMySQL and mysqlclient
_SERVER_SIDE_OPTIONS: Final = ("name", "scrollable", "server_side", "withhold")  # those of psycopg and SQLAlchemy
_FEW_ROWS: Final = 1000  # an ORM fetches about this many at a time anyway

_BUFFERED: Final = Problem(
    "buffered-result",
    "%s asked to stream a large result in transaction %s, but its rows were read into memory: read it in pages, "
    "or before the transaction. This is logged once for each place",
)
_warnings: Final = Warnings()


def _unbuffered_base(driver: Any, args: tuple[Any, ...], options: dict[str, Any]) -> tuple[Any, type | None]:
    """Return the class that PyMySQL or mysqlclient would use, and its unbuffered base, if any."""
    kind = next(filter(None, (*args, *options.values())), driver.cursorclass)
    return kind, next((base for base in getattr(kind, "__mro__", ()) if base.__name__ in _UNBUFFERED), None)


def asks_to_stream(driver: Any, args: tuple[Any, ...], options: dict[str, Any]) -> bool:
    """Return whether the driver's ``cursor`` would return a streaming cursor for these arguments."""
    if getattr(driver, "cursorclass", None):
        return _unbuffered_base(driver, args, options)[1] is not None
    has_name = bool(args and args[0]) and not isinstance(args[0], type)
    return has_name or bool(options.get("name") or options.get("server_side"))


def buffered_cursor(driver: Any, args: tuple[Any, ...], options: dict[str, Any]) -> Any:
    """Open the cursor that the arguments ask for, but make it read each result completely."""
    if getattr(driver, "cursorclass", None):  # PyMySQL and mysqlclient take only the cursor's class
        kind, base = _unbuffered_base(driver, args, options)
        return driver.cursor(getattr(sys.modules[base.__module__], base.__name__.removeprefix("SS")) if base else kind)

    # Drop the cursor's name. In psycopg2, it may be followed by the cursor's class.
    if args and not isinstance(args[0], type):
        args = (None, args[1]) if len(args) > 1 else ()
    return driver.cursor(*args, **{key: value for key, value in options.items() if key not in _SERVER_SIDE_OPTIONS})


def note_buffered(rows: int, id: str, place: str | None = None) -> None:
    """Warn if a result that the application meant to stream is large. ``place`` defaults to the calling line."""
    if rows > _FEW_ROWS:
        place = place or call_site()
        _warnings.log_once(_BUFFERED, place, place, id)
