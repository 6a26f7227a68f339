"""Warnings about code that works, but probably not as intended."""

from typing import Final

from ..log import logger
from ..wire.problem import Problem

MANY_SUBTRANSACTIONS: Final = Problem(
    "many-subtransactions",
    "%s wrote data in 64 or more local transactions, savepoints, single statements or calls in transaction %s. In "
    "PostgreSQL these are subtransactions, and having this many slows down snapshots in other sessions, especially on "
    "standbys: put one local transaction around the loop, with no savepoints in it, or send a batch. This is logged "
    "once for each route or transaction name",
)
NO_WORK: Final = Problem(
    "not-wrapped",
    "%s succeeded in transaction %s without using a wrapped database or calling a service. Anything that it wrote was "
    "committed outside the transaction: wrap the database, and pass the context on to other threads. This is logged "
    "once for each route",
)


class Warnings:
    """Logs each warning once for each place in the application's code."""

    def __init__(self) -> None:
        self._first: dict[tuple[str, object], object] = {}

    def log_once(self, warning: str, place: object, subject: str, id: str) -> None:
        """Log a warning once per ``place``. ``warning`` is a format string that takes ``subject`` and ``id``."""
        # setdefault is atomic, so if several threads get here at once, only one finds its own object stored.
        mark = object()
        if self._first.setdefault((warning, place), mark) is mark:  # atomic, unlike a separate check and insert
            logger.warning(warning, subject, id)
