"""The calls to the cluster: finding a node, and repeating tries."""

from __future__ import annotations

import functools
import http.client
import json
import os
import selectors
import socket
import ssl
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from ._errors import ClusterError
from ._runtime import Backoff, Runtime
from ._tracing import missing_trace_headers

Json = dict[str, Any]
StrPath = str | os.PathLike[str]


class _TryError(Exception):
    """A try has failed. Its status is 0 without a response."""

    def __init__(self, message: str, *, sent: bool = True, status: int = 0, details: Json | None = None) -> None:
        self.details = details or {}
        super().__init__(f"{message} ({self.details['reason']})" if self.details.get("reason") else message)
        self.sent = sent
        self.unanswered = sent and self.details.get("rejected") != "true"

        # An error without an action comes from the network or a proxy.
        action = self.details.get("action")
        self.repeatable = action == "RESEND" if action else status in (0, 429, 502, 503, 504)


@dataclass
class Tries:
    """What has happened to the tries of one call."""

    stop_runs: bool = False  # while the call is unanswered (L8)
    sent: bool = False
    unanswered: bool = False


@dataclass(frozen=True)
class Status:
    node: Node
    body: Json
    asked: float

    def send(self, path: str, content: bytes | None, timeout: float) -> Json:
        """Send one try. A node of another cluster, or of a restored one, rejects it."""
        headers = {"Concordat-Cluster": f"{self.body['cluster_id']}/{self.body['timeline']}"}
        return self.node.send(f"/v1/transactions{path}", content, headers | missing_trace_headers(headers), timeout)


class Node:
    def __init__(self, url: str, credentials: StrPath | None, token: str | None, ca: StrPath | None) -> None:
        self.url = url
        self._address = urlsplit(url)
        if self._address.scheme not in ("http", "https") or not self._address.hostname:
            raise ValueError(f"the node {url!r} is not a URL such as https://HOST:PORT")
        if token and self._address.scheme == "http":
            raise ValueError(f"a token would be readable on its way to {url}: use https://, or no token")
        self._credentials = credentials
        self._token = token
        self._ca = ca
        self._idle: list[http.client.HTTPConnection] = []
        self._process = os.getpid()

    def close(self) -> None:
        idle, self._idle = self._idle, []
        for connection in idle:
            connection.close()

    def send(self, path: str, body: bytes | None, headers: dict[str, str], timeout: float) -> Json:
        deadline = time.monotonic() + timeout
        try:
            connection = self._reuse() or self._connect(timeout)
        except OSError as error:
            raise _TryError(f"{self.url}: {error}", sent=False) from error

        left = max(0.001, deadline - time.monotonic())
        headers = {**headers, "Content-Type": "application/json", "Request-Timeout": f"{int(left * 900) or 1}ms"}
        if self._token:
            headers["Authorization"] = f"Bearer {self._token}"

        try:
            connection.sock.settimeout(left)
            connection.request("POST" if body else "GET", self._address.path.rstrip("/") + path, body, headers)
            response = connection.getresponse()
            content = response.read()
        except (OSError, http.client.HTTPException) as error:
            connection.close()
            raise _TryError(f"{self.url}: {error!r}") from error
        if connection.sock:
            self._idle.append(connection)

        try:
            answer = dict(json.loads(content))
        except (ValueError, TypeError):
            answer = None
        if response.status == 200 and answer is not None:
            return answer
        message = (answer or {}).get("message", f"status {response.status}")
        raise _TryError(f"{self.url}: {message}", status=response.status, details=(answer or {}).get("details"))

    def _reuse(self) -> http.client.HTTPConnection | None:
        if self._process != os.getpid():  # after a fork, the connections are the parent's
            self._process, self._idle = os.getpid(), []
        while True:
            try:
                connection = self._idle.pop()
            except IndexError:
                return None
            with selectors.DefaultSelector() as selector:
                selector.register(connection.sock, selectors.EVENT_READ)
                if not selector.select(0):
                    return connection
            connection.close()  # as the node has

    def _connect(self, timeout: float) -> http.client.HTTPConnection:
        connection: http.client.HTTPConnection
        if self._address.scheme == "http":
            connection = http.client.HTTPConnection(self._address.netloc, timeout=timeout)
        else:
            connection = http.client.HTTPSConnection(self._address.netloc, timeout=timeout, context=self._tls())
        try:
            connection.connect()
            _verify_role(connection.sock)
        except OSError:
            connection.close()
            raise
        return connection

    def _tls(self) -> ssl.SSLContext:
        """Read the credentials again, because they are renewed."""
        path = Path(self._credentials) if self._credentials else None
        directory = path if path and path.is_dir() else None
        context = ssl.create_default_context(cafile=self._ca or (directory / "ca.crt" if directory else path))
        if directory:
            context.load_cert_chain(directory / "tls.crt", directory / "tls.key")
        elif path:
            context.load_cert_chain(path)
        return context


def _verify_role(sock: socket.socket) -> None:
    certificate: Any = sock.getpeercert() if isinstance(sock, ssl.SSLSocket) else {}
    for kind, name in certificate.get("subjectAltName", ()):
        parts = name.split("/")
        if kind == "URI" and parts[0] == "spiffe:" and len(parts) == 5 and parts[3] != "node":
            raise ssl.SSLCertVerificationError(f"the certificate is that of {name}, which is not a node")


class Cluster:
    """Deadlines are times of time.monotonic."""

    def __init__(self, nodes: Sequence[Node]) -> None:
        self.nodes = nodes
        self._status: Status | None = None
        self._doubted = 0.0  # a Status that was asked for before this time is of no use
        self._failed: Node | None = None
        self._search_locks: dict[int, threading.Lock] = {}  # by process
        self._last_miss: tuple[float, _TryError] | None = None
        self._unanswered: set[object] = set()  # the Submits that are being repeated

    def doubt(self, failed: Node | None = None) -> None:
        self._doubted, self._failed = time.monotonic(), failed

    async def admit(self, runtime: Runtime, deadline: float) -> Status:
        """Wait until a run may start (L8)."""
        if not self.nodes:
            raise ClusterError(
                "the client has no nodes: set CONCORDAT_HTTP_NODES, or pass their URLs to Client; "
                "in a test, use concordat.testing.enable()"
            )

        backoff, problem = Backoff(runtime, deadline), "an earlier Submit of this client is still unanswered"
        while True:
            try:
                if not self._unanswered:
                    return self._fresh() or await runtime.block(functools.partial(self._find, deadline))
            except _TryError as error:
                if not error.repeatable:
                    raise ClusterError(str(error), None, error.details) from error
                problem = str(error)
            if not await backoff.pause():
                raise ClusterError(f"no leader was found before the deadline: {problem}")

    async def call(
        self, runtime: Runtime, id: str, path: str, body: Json | None, deadline: float, tries: Tries | None = None
    ) -> Json:
        """Repeat a request until it has an answer, after ``admit``."""
        content = json.dumps(body).encode() if body is not None else None
        status, backoff, last, token = self._status, Backoff(runtime, deadline), None, object()
        try:
            while True:
                try:
                    status = status or self._fresh() or await runtime.block(functools.partial(self._find, deadline))
                    timeout = min(5, max(0.001, deadline - time.monotonic()))
                    return await runtime.block(functools.partial(status.send, path, content, timeout))
                except _TryError as error:
                    last = error if status else last or error

                if status and tries:
                    tries.sent |= last.sent
                    tries.unanswered |= last.unanswered
                    if last.unanswered and last.repeatable and tries.stop_runs:
                        self._unanswered.add(token)
                if status and (last.repeatable or last.unanswered):
                    self.doubt(status.node)

                if not last.repeatable or not await backoff.pause():
                    raise ClusterError(str(last), id, last.details) from last.__cause__
                status = None
        finally:
            self._unanswered.discard(token)

    async def notify(self, runtime: Runtime, path: str, body: Json) -> None:
        """Send one try of at most 1 s, and ignore its result."""
        if status := self._status:
            with suppress(_TryError):
                await runtime.block(functools.partial(status.send, path, json.dumps(body).encode(), 1))

    def _fresh(self) -> Status | None:
        status = self._status
        return status if status and status.asked > max(self._doubted, time.monotonic() - 10) else None

    def _find(self, deadline: float) -> Status:
        """Search for a node, or take the result of the search that is under way."""
        # A lock from before a fork may be held by a thread that is gone. One from before gevent has patched the worker
        # would block all its greenlets.
        search = self._search_locks.setdefault(os.getpid(), threading.Lock())

        arrived = time.monotonic()
        if not search.acquire(timeout=max(0, deadline - arrived)):
            raise _TryError("no node has answered", sent=False)
        try:
            if status := self._fresh():
                return status
            if self._last_miss and self._last_miss[0] > arrived:
                raise self._last_miss[1]
            try:
                self._status = self._ask(deadline)
            except _TryError as error:
                self._last_miss = time.monotonic(), error
                raise
            return self._status
        finally:
            search.release()

    def _ask(self, deadline: float) -> Status:
        last, failed = self._status and self._status.node, self._failed
        found, errors = None, []
        for node in sorted(self.nodes, key=lambda node: (node is failed, node is not last)):
            asked = time.monotonic()
            if found and (node is failed or asked >= deadline):
                break
            try:
                status = Status(node, node.send("/v1/cluster", None, {}, min(1, max(0.001, deadline - asked))), asked)
            except _TryError as error:
                errors.append(error)
                continue
            if status.body.get("ready"):
                found = status
                break
            if status.body.get("leader"):
                found = found or status
            else:
                errors.append(_TryError(f"{node.url} knows no leader"))
        if found:
            self._failed = None
            return found
        if not any(error.repeatable for error in errors):
            raise errors[0]
        raise _TryError("; ".join(map(str, errors)), sent=False)
