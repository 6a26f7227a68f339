"""Sends requests such as Submit and Release to the cluster, with node discovery and automatic resending.

Submit asks the cluster to commit a transaction, and Release to roll it back. To choose a node, the client asks every
node for its Status, which names the current leader. It prefers the leader, and caches the chosen node's Status for 10
seconds, or until a request to that node fails.

Each transmission of a request is called a *try*. A failed try is *unanswered* if it may still have taken effect.
"""

import functools
import json
import math
import os
import threading
import time
from collections import defaultdict
from collections.abc import Sequence
from concurrent import futures
from contextlib import suppress
from dataclasses import dataclass

from ..runtime import Backoff, Runtime
from ..wire.errors import ClusterError
from ..wire.problem import Problem, problem_of
from .detector import FailureDetector
from .nodes import STATUS_TIMEOUT, Json, Node, Status, TryError, in_background
from .outage import OutageWatch

TRY_TIMEOUT = 5.0

_MAX_PAYLOAD = 64 << 10  # the bytes of one branch
_MAX_PAYLOADS = 256 << 10  # the bytes of all branches together


@dataclass
class Tries:
    """Accumulates what is known about the failed tries of one request."""

    # Unlike the other fields, this is an option that the sender sets. If True, the client starts no new runs while this
    # request is unanswered. The lack of a response suggests that the cluster is down, in which case new runs would
    # acquire locks and then be unable to commit (L8).
    stop_runs: bool = False
    # A failed try got as far as connecting to a node.
    sent: bool = False
    # A failed try may have taken effect.
    unanswered: bool = False


def _size_problem(branches: Sequence[Json]) -> str:
    """Return the words with which every node would refuse the payloads as too large, or ""."""
    sizes = [len(json.dumps(branch["payload"])) for branch in branches]  # the text is ASCII, exactly as it is sent
    for i, size in enumerate(sizes):
        if size > _MAX_PAYLOAD:
            return f"branches[{i}].payload: expected at most {_MAX_PAYLOAD} bytes, got {size} bytes"
    if sum(sizes) > _MAX_PAYLOADS:
        return f"branches: expected payloads of at most {_MAX_PAYLOADS} bytes together, got {sum(sizes)} bytes"
    return ""


class Cluster:
    """A client for one cluster. All deadlines are ``time.monotonic()`` values."""

    def __init__(self, nodes: Sequence[Node]) -> None:
        self.nodes = nodes
        self._status: Status | None = None
        self._invalidated_at = 0.0  # a Status requested before this time is stale
        # The node to which a request last failed. The client avoids it when it next chooses a node.
        self._failed: Node | None = None
        self._search_locks: dict[int, threading.Lock] = {}  # keyed by process id
        self._detectors: dict[int, FailureDetector] = {}  # keyed by process id
        # The time and the error of the last search that found no usable node.
        self._last_failed_search: tuple[float, TryError] | None = None
        # One token for each unanswered Submit that is being resent, keyed by process id. A forked child does not resend
        # its parent's Submits, so it would never remove their tokens.
        self._unanswered: defaultdict[int, set[object]] = defaultdict(set)
        self.overloaded_at = -math.inf  # when a node last answered OVERLOADED
        self.outage = OutageWatch(lambda: self._find(time.monotonic() + 2 * STATUS_TIMEOUT))

    def invalidate_status(self, failed: Node | None = None) -> None:
        """Invalidate the cached Status. The next search avoids the ``failed`` node if possible."""
        self._invalidated_at, self._failed = time.monotonic(), failed

    async def admit(self, runtime: Runtime, deadline: float, *, outwait: bool) -> Status:
        """Wait until the cluster has a leader, and return its Status. Call this before starting a transaction.

        Without a leader, the transaction's prepared branches would hold their locks with no way to get a decision (L8).
        Unless ``outwait`` is set, give up when there is an outage.
        """
        if not self.nodes:
            raise ClusterError(
                Problem(
                    "client-not-configured",
                    "the client has no nodes: set CONCORDAT_HTTP_NODES, or pass their URLs to Client; "
                    "in a test, use concordat.testing.enable()",
                )
            )

        backoff, problem = Backoff(runtime, deadline), Problem("", "")
        while True:
            if not outwait:
                self.outage.check()
            try:
                if not self._unanswered[os.getpid()]:
                    return self._fresh() or await runtime.block(functools.partial(self._find, deadline))
            except TryError as error:
                if not error.repeatable:
                    raise error.as_cluster_error(None) from error
                if not problem or time.monotonic() < deadline:  # keep the real cause, rather than the deadline's effect
                    problem = problem_of(error)
            if not await backoff.pause():
                cause = problem.message or "an earlier Submit from this client is still unanswered"
                raise TryError(
                    Problem(problem.name, f"no leader was found before the deadline: {cause}")
                ).as_cluster_error(None)

    async def submit(self, runtime: Runtime, start: Status | None, body: Json, deadline: float, tries: Tries) -> Json:
        """Ask the cluster to commit the transaction described in the body."""
        # A node closes the connection of a very large request, which would leave the outcome unknown.
        if problem := _size_problem(body.get("branches", ())):
            details = {"reason": "INVALID_ARGUMENT", "action": "FAIL", "rejected": "true"}
            raise TryError(problem, sent=False, details=details).as_cluster_error(body["id"])
        return await self._call(runtime, start, body["id"], "", body, deadline, tries)

    async def release(self, runtime: Runtime, start: Status | None, id: str, body: Json, deadline: float) -> Json:
        """Ask the cluster to roll back a run. The response contains the actual outcome, which may be COMMIT."""
        return await self._call(runtime, start, id, f"/{id}:release", body, deadline)

    async def get(self, runtime: Runtime, start: Status | None, id: str, deadline: float) -> Json:
        return await self._call(runtime, start, id, f"/{id}", None, deadline)

    async def check(
        self, runtime: Runtime, start: Status | None, id: str, body: Json, deadline: float, outwait: bool
    ) -> Json:
        """Ask whether an id chosen by the application is still unused. See ``admit`` for ``outwait``."""
        return await self._call(runtime, start, id, f"/{id}:check", body, deadline, outwait=outwait)

    async def _call(
        self,
        runtime: Runtime,
        start: Status | None,
        id: str,
        path: str,
        body: Json | None,
        deadline: float,
        tries: Tries | None = None,
        outwait: bool = True,
    ) -> Json:
        """Resend a request until it succeeds, fails permanently or times out.

        ``start`` is the Status that ``admit`` returned, which identifies the cluster that must answer.
        """
        content = json.dumps(body).encode() if body is not None else None
        status = self._status
        backoff = Backoff(runtime, deadline)
        last = None
        token = object()
        try:
            while True:
                try:
                    status = status or self._fresh() or await runtime.block(functools.partial(self._find, deadline))
                    status = status.for_run(start)
                    timeout = min(TRY_TIMEOUT, max(0.001, deadline - time.monotonic()))
                    return await runtime.block(functools.partial(self._try, status, path, content, timeout))
                except TryError as error:
                    # ``status`` is None if the search for a node failed, so that nothing was sent. In that case, keep
                    # the error from the last real try, which is more informative.
                    last = error if status else last or error

                if status and tries:
                    tries.sent |= last.sent
                    tries.unanswered |= last.unanswered
                    if last.unanswered and last.repeatable and tries.stop_runs:
                        self._unanswered[os.getpid()].add(token)
                if last.details.get("reason") == "OVERLOADED":  # a search or a quick resend would add to the load
                    self.overloaded_at = time.monotonic()
                    backoff.skip_to_longest()
                elif status and (last.repeatable or last.unanswered):
                    self.invalidate_status(status.node)

                if not outwait:
                    self.outage.check()
                if not last.repeatable or not await backoff.pause():
                    raise last.as_cluster_error(id) from last.__cause__
                status = None
        finally:
            self._unanswered[os.getpid()].discard(token)

    async def report(self, runtime: Runtime, id: str, report: Json) -> None:
        """Tell the cluster why a run rolled back. Send the report once, wait at most 1 s, and ignore errors."""
        content = json.dumps({"report": report}).encode()
        if status := self._status:
            with suppress(TryError):
                await runtime.block(functools.partial(status.send, f"/{id}:report", content, 1))

    def _try(self, status: Status, path: str, content: bytes | None, timeout: float) -> Json:
        """Send the request once, and wait until it completes or the failure detector abandons it."""
        process = os.getpid()  # the detector contains a lock, so it cannot be shared across a fork (see _find)
        detector = self._detectors.get(process) or self._detectors.setdefault(process, FailureDetector(self.nodes))
        return detector.wait(status, in_background(functools.partial(status.send, path, content, timeout)))

    def _fresh(self) -> Status | None:
        """Return the cached Status, unless it is more than 10 s old or has been invalidated."""
        status = self._status
        return status if status and status.asked > max(self._invalidated_at, time.monotonic() - 10) else None

    def _find(self, deadline: float) -> Status:
        """Search for a usable node, or share the result of a search that is already in progress."""
        # Create the lock lazily in each process. A lock inherited across a fork may be held by a thread that no longer
        # exists, and a lock created before gevent patched the worker would block all its greenlets.
        search = self._search_locks.setdefault(os.getpid(), threading.Lock())

        arrived = time.monotonic()
        if not search.acquire(timeout=max(0, deadline - arrived)):
            raise TryError("no node responded", sent=False)
        try:
            if status := self._fresh():
                return status

            # If another thread's search failed while this one waited for the lock, share its error.
            if self._last_failed_search and self._last_failed_search[0] > arrived:
                raise self._last_failed_search[1]
            try:
                self._status = self._ask(deadline)
            except TryError as error:
                self._last_failed_search = time.monotonic(), error
                self.outage.note_failure(error)
                raise
            self.outage.end()
            return self._status
        finally:
            search.release()

    def _probe(self, node: Node) -> Status:
        """Fetch a node's Status for a search. The request may outlive that search."""
        status = node.status(TRY_TIMEOUT)
        self.outage.note_status(status)
        return status

    def _ask(self, deadline: float) -> Status:
        """Query all nodes in parallel. Prefer the leader, and use the node that just failed only as a last resort."""
        failed, until = self._failed, min(deadline, time.monotonic() + STATUS_TIMEOUT)
        probes = {in_background(functools.partial(self._probe, node)) for node in self.nodes}

        found: Status | None = None
        errors = []

        # Collect responses until the leader has answered. Only the leader reports "ready". Any other node that returns
        # a Status is usable too, because it forwards requests to the leader.
        while probes and not (found and found.body.get("ready") and found.node is not failed):
            # Once a usable node is known, wait only briefly, so that a hung node does not delay every run.
            timeout = 0.1 if found else max(0, until - time.monotonic())
            answered, probes = futures.wait(probes, timeout, futures.FIRST_COMPLETED)
            if not answered:
                errors.append(
                    TryError("a node did not answer in time: it is unreachable, or this process is short of CPU time")
                )
                break
            for probe in answered:
                try:
                    status = probe.result()
                except TryError as error:
                    errors.append(error)
                    continue
                is_leader = status.body.get("ready") and status.node is not failed
                if is_leader or not found or found.node is failed:
                    found = status

        if found := found or self.outage.late_status():
            self._failed = None
            return found
        if not any(error.repeatable for error in errors):
            raise errors[0]
        problems = [problem_of(error) for error in errors]
        name = next((problem.name for problem in problems if problem.name), "")
        raise TryError(Problem(name, "; ".join(problem.message for problem in problems)), sent=False)
