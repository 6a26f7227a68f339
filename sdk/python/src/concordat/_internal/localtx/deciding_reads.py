"""A pool's memory of the reads that its branches have followed with a write (L20)."""

import threading
from collections import OrderedDict
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

from ..branch.pool import Database

MAX_SHAPES: Final = 4096
MAX_TARGETS: Final = 8
MAX_ABANDONED: Final = 256
WARM_UP: Final = 20  # until a shape has run this often, a write may yet turn out to follow it

# A read's shape, and whether a GET or HEAD request sent it. An ORM sends the same text whether or not a write follows.
type Key = tuple[int, bool]


@dataclass(slots=True)
class _Shape:
    runs: int = 0
    targets: dict[str, str] = field(default_factory=dict)  # as in Statement; replaced rather than modified


class DecidingReads:
    """The most recently used shapes, and the branches that ordinary requests no longer wait for."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._shapes: OrderedDict[Key, _Shape] = OrderedDict()
        self.has_any = False  # an ordinary request may meet a deciding read
        self.abandoned: tuple[str, ...] = ()

    @staticmethod
    def of(database: Database) -> DecidingReads:
        reads: DecidingReads | None = database.storage.get(DecidingReads)
        return reads or database.storage.setdefault(DecidingReads, DecidingReads())

    def count_run(self, key: Key) -> bool:
        """Record that a branch sends a read, and return whether its shape is still new."""
        with self._lock:
            shape = self._use(key)
            shape.runs += 1
            return shape.runs <= WARM_UP

    def targets(self, key: Key) -> dict[str, str]:
        """Return the tables whose writes a read decides."""
        with self._lock:
            return self._use(key).targets if key in self._shapes else {}

    def learn(self, key: Key, target: str, table: str) -> None:
        with self._lock:
            shape = self._use(key)
            if len(shape.targets) < MAX_TARGETS:
                shape.targets = shape.targets | {target: table}
            self.has_any |= not key[1]

    def forget(self) -> None:
        with self._lock:
            self._shapes.clear()
            self.has_any = False

    def abandon(self, branches: Iterable[str]) -> None:
        with self._lock:
            self.abandoned = tuple(dict.fromkeys([*self.abandoned, *branches]))[-MAX_ABANDONED:]

    def without_abandoned(self, undecided: set[str]) -> set[str]:
        """Given all undecided branches, return those to wait for. Forget the others, whose names can recur."""
        with self._lock:
            self.abandoned = tuple(branch for branch in self.abandoned if branch in undecided)
            return undecided.difference(self.abandoned)

    def _use(self, key: Key) -> _Shape:
        if key in self._shapes:
            self._shapes.move_to_end(key)
        else:
            self._shapes[key] = _Shape()
            if len(self._shapes) > MAX_SHAPES:
                self._shapes.popitem(last=False)
        return self._shapes[key]
