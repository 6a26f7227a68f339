"""Counts the transactions that the concurrency limit has rejected (L14).

A rejection must not cost the overloaded system a request, so the counts travel in the client's next report.
"""

from __future__ import annotations

import threading
from collections import Counter

from ..cluster.nodes import Json

MAX_NAME = 100  # a report has the end of a longer name
_MAX_ENTRIES = 16  # of which the last is _OTHER
_OTHER = "(other)"


class Rejections:
    """The counts that one process has not reported yet."""

    def __init__(self) -> None:
        self._mutex = threading.Lock()
        self._counts = Counter[str]()

    def add(self, name: str) -> None:
        name = name[-MAX_NAME:]
        with self._mutex:
            has_place = name in self._counts or len(self._counts) < _MAX_ENTRIES - 1
            self._counts[name if has_place else _OTHER] += 1

    def take(self) -> Json:
        """Return the fields to add to a report that is about to be sent, and forget the counts."""
        if not self._counts:
            return {}

        with self._mutex:
            entries = [{"name": name, "count": count} for name, count in self._counts.items()]
            self._counts.clear()
        return {"rejections": entries} if entries else {}
