"""Tells an outage of the cluster from an election (L8).

Transactions that wait for a leader throughout an outage would occupy all of an application's workers, so they fail at
once when the outage has outlasted any election. After a search has failed, the client keeps searching in the
background. It thus notices the cluster's return, and never takes two elections for one outage.
"""

import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from ..wire.errors import ClusterError
from ..wire.problem import Problem, problem_of
from .nodes import Status, TryError

_OUTAGE_AFTER = 5  # seconds for which no node must have reported a leader
_INTERVAL = 0.5  # seconds between background searches
_EVIDENCE = 3  # seconds for which a failed search counts, in case the process is suspended
_IDLE = 60  # seconds for which the searches continue without a transaction


@dataclass
class _Outage:
    """A series of searches that found no leader. Times are ``time.monotonic()`` values."""

    process: int  # a forked child does not inherit the thread that searches
    since: float  # when the first search ended
    confirmed: float  # when the last search ended
    needed: float  # when a transaction last asked about it
    cause: str = ""
    late: Status | None = None  # a Status with a leader that has arrived since the first search ended


class OutageWatch:
    """Follows a client's searches for a leader. ``search`` makes one, whose result must reach this object."""

    def __init__(self, search: Callable[[], object]) -> None:
        self._search = search
        self._outage: _Outage | None = None

    def end(self) -> None:
        self._outage = None

    def note_status(self, status: Status) -> None:
        """Keep a Status for the next search that finds none in time.

        A process that is short of CPU time may read every answer too late, and must not take that for an outage.
        """
        if outage := self._outage:
            outage.late = status

    def late_status(self) -> Status | None:
        outage = self._outage
        return outage.late if outage and outage.process == os.getpid() else None

    def note_failure(self, error: TryError) -> None:
        """Record a failed search. Searches must not overlap."""
        if not error.repeatable:
            self.end()
            return

        outage, now = self._outage, time.monotonic()
        if not outage or outage.process != os.getpid() or now - outage.confirmed > _EVIDENCE:
            outage = self._outage = _Outage(os.getpid(), now, now, now)
            with suppress(RuntimeError):  # no thread can start while the interpreter exits
                threading.Thread(target=self._search_during, args=[outage], name="concordat", daemon=True).start()
        outage.cause, outage.confirmed = problem_of(error).message, now

    def check(self) -> None:
        """Raise ClusterError if a run should not wait for a leader."""
        if not (outage := self._outage) or outage.late:
            return

        now = outage.needed = time.monotonic()
        if outage.confirmed - outage.since >= _OUTAGE_AFTER and now - outage.confirmed <= _EVIDENCE:
            problem = Problem(
                "no-leader",
                f"no run was started, because no node has reported a leader for 5 s or more: {outage.cause}",
            )
            raise ClusterError(problem, None, {"reason": "NO_LEADER"})

    def _search_during(self, outage: _Outage) -> None:
        while True:
            time.sleep(_INTERVAL)
            if self._outage is not outage:
                return
            if time.monotonic() - outage.needed > _IDLE:
                self.end()
                return
            with suppress(TryError, RuntimeError):
                self._search()
