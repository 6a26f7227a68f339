"""Counts the transactions that send the cluster no request (L14).

The concurrency limit rejects some, and others succeed without the cluster. A report must not cost them a request, so
the counts travel in the client's next report.
"""

import threading
from collections import Counter

from ..cluster.nodes import Json

MAX_NAME = 100  # a report has the end of a longer name
_MAX_COUNT = 2**32 - 1
_OTHER = "(other)"


class Counts:
    """Numbers of transactions by name, for one field of a report. ``max_entries`` includes the entry "(other)"."""

    def __init__(self, field: str, max_entries: int) -> None:
        self._field = field
        self._max_entries = max_entries
        self._mutex = threading.Lock()
        self._counts = Counter[str]()

    def add(self, name: str, count: int = 1) -> None:
        name = name[-MAX_NAME:]
        with self._mutex:
            has_place = name in self._counts or len(self._counts) < self._max_entries - 1
            self._counts[name if has_place else _OTHER] += count

    def take(self) -> Json:
        if not self._counts:
            return {}

        with self._mutex:
            entries = [{"name": name, "count": min(count, _MAX_COUNT)} for name, count in self._counts.items()]
            self._counts.clear()
        return {self._field: entries} if entries else {}


class Unreported:
    """The counts that one process has not reported yet."""

    def __init__(self) -> None:
        self.rejections = Counts("rejections", 16)
        self.successes = Counts("successes", 100)

    def take(self) -> Json:
        """Return the fields to add to a report that is about to be sent, and forget the counts."""
        return self.rejections.take() | self.successes.take()
