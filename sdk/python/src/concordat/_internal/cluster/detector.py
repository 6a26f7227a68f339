"""Detects a failover while requests to the cluster are in flight. See docs/design/libraries/cluster.md.

A machine that dies does not close its connections. A request to it would wait for the full timeout, while the
transaction holds its locks. Slowness alone does not prove a failure, however, because a commit request may be waiting
for a participant's vote. While a request is slow, the detector therefore polls every node for its Status, which names
the current leader.

The request is abandoned if another node has become the leader, or if the node that it was sent to is silent while
others respond. The client can then resend it elsewhere.
"""

import functools
import math
import threading
import time
from collections import Counter
from collections.abc import Sequence
from concurrent import futures
from concurrent.futures import Future
from typing import Any

from .nodes import Json, Node, Status, TryError, in_background

_SLOW_AFTER = 0.5  # seconds before the detector starts to monitor a request
_INTERVAL = 0.1  # seconds between probes of the same URL
_BUSY_INTERVAL = 1  # the same, while other requests are succeeding
_SILENT_AFTER = 10  # consecutive unanswered probes before a node counts as silent


class FailureDetector:
    """Polls every node's Status for as long as any of the client's requests is slow."""

    def __init__(self, nodes: Sequence[Node]) -> None:
        self._nodes = nodes
        self._mutex = threading.Lock()
        # Maps a future for each slow request to the Status that was current when the request was sent. Completing the
        # future abandons the request, and its result gives the reason.
        self._waiting: dict[Future[str], Status] = {}
        self._unanswered: Counter[Node] = Counter()  # probes sent to each URL since its last response
        self._running = False
        self._last_probe = self._last_success = -math.inf

    def wait(self, status: Status, response: Future[Json]) -> Json:
        """Wait for the response to a request sent with ``status``. Raise TryError if it fails or is abandoned."""
        if not futures.wait([response], _SLOW_AFTER).done:
            given_up: Future[str] = Future()
            try:
                self._join(given_up, status)
                either: list[Future[Any]] = [response, given_up]
                futures.wait(either, return_when=futures.FIRST_COMPLETED)
            finally:
                with self._mutex:
                    self._waiting.pop(given_up, None)
            if not response.done():
                raise TryError(f"{status.node.url}: {given_up.result()}")

        answer = response.result()
        self._last_success = time.monotonic()
        return answer

    def _join(self, given_up: Future[str], status: Status) -> None:
        """Register a slow request, and start the polling thread if it is not running."""
        with self._mutex:
            self._waiting[given_up] = status
            if not self._running:
                threading.Thread(target=self._run, name="concordat", daemon=True).start()
                self._running = True

    def _run(self) -> None:
        while self._continues():
            # If other requests are succeeding, the cluster is probably just busy, and frequent probes would add load.
            now = time.monotonic()
            if now - self._last_success >= _SLOW_AFTER or now - self._last_probe >= _BUSY_INTERVAL:
                self._last_probe = now
                self._probe_all()
            time.sleep(_INTERVAL)

    def _continues(self) -> bool:
        """If no request is waiting any more, stop the detector and return False."""
        with self._mutex:
            self._running = bool(self._waiting)
            if not self._running:
                self._unanswered.clear()
            return self._running

    def _probe_all(self) -> None:
        with self._mutex:
            for node in self._nodes:
                self._unanswered[node] += 1
                if self._unanswered[node] == _SILENT_AFTER:
                    # The idle connections may all lead to a dead machine, so make the next probe reconnect.
                    node.close()

        # Do not wait for earlier probes. Behind a load balancer, one probe may hang on the dead machine while the next
        # reaches a live node.
        for node in self._nodes:
            in_background(functools.partial(self._ask, node))

    def _ask(self, node: Node) -> None:
        """Probe one node, and use its response to decide which slow requests to abandon."""
        try:
            news = node.status()
        except TryError as error:
            # Even an HTTP error shows that the node is alive.
            if error.status:
                with self._mutex:
                    del self._unanswered[node]
            return

        with self._mutex:
            del self._unanswered[node]
            for given_up, old in list(self._waiting.items()):
                if reason := _reason_to_give_up(old, news, self._unanswered[old.node] >= _SILENT_AFTER):
                    old.node.close()  # behind a load balancer, idle connections may lead to the dead machine too
                    given_up.set_result(reason)
                    del self._waiting[given_up]


def _reason_to_give_up(old: Status, news: Status, silent: bool) -> str | None:
    """Return why a request sent with the ``old`` Status should be abandoned, or None to keep waiting."""
    if news.cluster != old.cluster:
        return None

    # Compare the terms too, because a lagging node may report the leader of an earlier term.
    leader = news.body.get("leader")
    is_later = int(news.body.get("term", 0)) > int(old.body.get("term", 0))
    if leader != old.body.get("leader") and is_later:
        return f"no response, and node {leader} is now the leader"
    return f"the node no longer responds, but {news.node.url} does" if silent else None
