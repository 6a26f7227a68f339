"""Following a failover, as docs/design/libraries/cluster.md describes it.

A machine that dies closes no connection, so a try at it would wait for its whole timeout, and its run would keep its
locks. But a slow try alone proves nothing: a Submit may be waiting for a vote. So slow tries ask the nodes.
"""

from __future__ import annotations

import functools
import threading
import time
from collections import Counter
from collections.abc import Sequence
from concurrent import futures
from concurrent.futures import Future
from typing import Any

from .nodes import Json, Node, Status, TryError, in_background

_SLOW_AFTER = 0.5  # seconds, after which the detector watches a try
_INTERVAL = 0.1  # seconds between two probes to a URL
_SILENT_AFTER = 10  # probes in a row without a response


class FailureDetector:
    """Asks the nodes for their Status on behalf of all slow tries of a client. It runs while there are any."""

    def __init__(self, nodes: Sequence[Node]) -> None:
        self._nodes = nodes
        self._mutex = threading.Lock()
        self._waiting: dict[Future[str], Status] = {}  # each future gets the reason to give its try up
        self._unanswered: Counter[Node] = Counter()  # the probes to each URL since its last response
        self._running = False

    def wait(self, status: Status, response: Future[Json]) -> Json:
        """Return the response to a try that was sent with that Status, or raise TryError."""
        if futures.wait([response], _SLOW_AFTER).done:
            return response.result()

        given_up: Future[str] = Future()
        try:
            self._join(given_up, status)
            either: list[Future[Any]] = [response, given_up]
            futures.wait(either, return_when=futures.FIRST_COMPLETED)
        finally:
            with self._mutex:
                self._waiting.pop(given_up, None)

        if response.done():
            return response.result()
        raise TryError(f"{status.node.url}: {given_up.result()}")

    def _join(self, given_up: Future[str], status: Status) -> None:
        with self._mutex:
            self._waiting[given_up] = status
            if not self._running:
                threading.Thread(target=self._run, name="concordat", daemon=True).start()
                self._running = True

    def _run(self) -> None:
        while self._begin_round():
            # Earlier probes may still be open: behind a load balancer, one may hang at the dead machine while the
            # next reaches a node that lives.
            for node in self._nodes:
                in_background(functools.partial(self._ask, node))
            time.sleep(_INTERVAL)

    def _begin_round(self) -> bool:
        """Count a probe to each URL, or stop the detector and return False."""
        with self._mutex:
            self._running = bool(self._waiting)
            if not self._running:
                self._unanswered.clear()
                return False

            for node in self._nodes:
                self._unanswered[node] += 1
                if self._unanswered[node] == _SILENT_AFTER:
                    node.close()
            return True

    def _ask(self, node: Node) -> None:
        """Send one probe, and give up the tries that its answer shows to be hopeless."""
        try:
            news = node.status()
        except TryError as error:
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
    """Return None if a try that was sent with the old Status should go on waiting."""
    if news.cluster != old.cluster:
        return None

    # A node that lags names a leader of an earlier term.
    leader, is_later = news.body.get("leader"), int(news.body.get("term", 0)) > int(old.body.get("term", 0))
    if leader != old.body.get("leader") and is_later:
        return f"no answer, and node {leader} leads now"
    return f"the node no longer answers, but {news.node.url} does" if silent else None
