"""The HTTP transport to the individual nodes of the cluster.

A Node keeps idle connections to one URL, and sends each request exactly once (a *try*). The ``client`` module decides
whether to resend. A commit request can take effect even if its response is lost, so every error records whether the
request may have reached the node.
"""

import contextvars
import http.client
import json
import os
import re
import selectors
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlsplit

from .. import workers
from ..wire.errors import ClusterError
from ..wire.problem import Problem, caused, problem_of
from ..wire.secret import Secret
from ..wire.trace import missing_trace_headers
from .credentials import StrPath, connect_securely

Json = dict[str, Any]

STATUS_TIMEOUT = 1.0

_HOST_AND_PORT = re.compile(r"([^:]+|\[.+])(:[0-9]*)?")


class TryError(Exception):
    """A single request to a node failed. ``status`` is the HTTP status, or 0 if there was no response.

    ``sent`` means that a connection was established, ``unanswered`` that the request may have taken effect, and
    ``repeatable`` that it should be resent.
    """

    def __init__(self, message: str, *, sent: bool = True, status: int = 0, details: Json | None = None) -> None:
        self.details = details or {}
        super().__init__(f"{message} ({self.details['reason']})" if self.details.get("reason") else message)
        self.status = status
        self.sent = sent
        self.unanswered = sent and self.details.get("rejected") != "true"

        # A node's error response has an "action" field. If it is missing, the error came from the network or a proxy.
        action = self.details.get("action")
        self.repeatable = action == "RESEND" if action else status in (0, 429, 502, 503, 504)

    def as_cluster_error(self, id: str | None) -> ClusterError:
        """Return the error for the application, once there will be no further try."""
        reason = self.details.get("reason")
        if problem_of(self).name:  # the client or the node has the wrong credentials
            message = problem_of(self)
        elif reason == "NOT_FOUND":
            message = Problem("not-found", str(self))
        elif reason in ("NO_LEADER", "NOT_READY") or (self.repeatable and not self.details):
            message = Problem("no-leader", str(self))
        elif "got an unknown field" in str(self):
            advice = "run the new 'concordat database setup', and upgrade the nodes first"
            message = Problem("cluster-error", f"{self}. This library is newer than the nodes: {advice}")
        else:
            message = Problem("cluster-error", str(self))
        return ClusterError(message, id, self.details)


@dataclass(frozen=True)
class Status:
    """A node's description of the cluster. ``asked`` is the ``time.monotonic()`` value when it was requested."""

    node: Node
    body: Json
    asked: float

    @property
    def cluster(self) -> str:
        """The cluster's identity. The timeline distinguishes a cluster restored from a backup from the original."""
        return f"{self.body['cluster_id']}/{self.body['timeline']}"

    def for_run(self, start: Status | None) -> Status:
        """Return the Status with which to send a run's request. ``start`` is the Status when the run began.

        A run must end in the cluster in which it began. If this node belongs to an unrelated cluster, the returned
        Status keeps the original cluster's identity, so that the node rejects the request.
        """
        if start and start.body["cluster_id"] != self.body["cluster_id"]:
            return Status(self.node, start.body, self.asked)
        return self

    def send(self, path: str, content: bytes | None, timeout: float) -> Json:
        """Send a request once, naming the cluster so that any other cluster, even a restored copy, rejects it."""
        headers = {"Concordat-Cluster": self.cluster}
        return self.node.send(f"/v1/transactions{path}", content, headers | missing_trace_headers(headers), timeout)


class Node:
    """One URL of the cluster, with its credentials and a pool of idle connections."""

    def __init__(self, url: str, credentials: StrPath | None, token: str | None, ca: StrPath | None) -> None:
        if "?" in url:  # the query string may contain a secret, and the URL appears in error messages
            raise ValueError(
                Problem(
                    "client-not-configured", f"remove the query string from the URL of the node {url.partition('?')[0]}"
                )
            )
        self._address = urlsplit(url)
        self.url = self._address.geturl().rstrip("/")
        if self._address.scheme not in ("http", "https") or not _HOST_AND_PORT.fullmatch(self._address.netloc):
            raise ValueError(
                Problem("client-not-configured", f"the node {url!r} is not a URL such as https://HOST:7201")
            )
        token = token and token.removeprefix("\ufeff").strip()
        if token and self._address.scheme == "http":
            raise ValueError(
                Problem(
                    "client-not-configured",
                    f"{url} would receive the token without encryption: use https://, or remove the token",
                )
            )
        if token and not re.fullmatch("[!-~]+", token):  # the error of http.client would quote it
            raise ValueError(
                Problem("client-not-configured", "the token must be one word of printable ASCII characters")
            )
        self._credentials = credentials
        self._authorization = Secret(f"Bearer {token}") if token else None
        self._ca = ca
        self._idle: list[http.client.HTTPConnection] = []
        self._process = os.getpid()

    def close(self) -> None:
        """Close the idle connections. The next request connects again."""
        idle, self._idle = self._idle, []
        for connection in idle:
            connection.close()

    def status(self, timeout: float = STATUS_TIMEOUT) -> Status:
        """Fetch the node's Status. Raise TryError unless the node is the leader or can forward requests to one."""
        asked = time.monotonic()
        try:
            body = self.send("/v1/cluster", None, {}, timeout)
        except TryError as error:
            hung_up = error.sent and not error.status and not isinstance(error.__cause__, TimeoutError)
            if not hung_up:
                raise
            raise TryError(
                f"{self.url} sent no HTTP response, so it may be a node's gRPC port; use the HTTP port, which is 7201 "
                f"by default: {error.__cause__!r}"
            ) from error.__cause__

        if not body.get("leader") and not body.get("ready"):
            raise TryError(f"{self.url} has no known leader", status=503)
        # A starting node does not know the cluster id until it has applied its Raft log. Our requests must carry that
        # id, or every node will reject them.
        if not body.get("cluster_id"):
            raise TryError(f"{self.url} is still starting", status=503)
        return Status(self, body, asked)

    def send(self, path: str, body: bytes | None, headers: dict[str, str], timeout: float) -> Json:
        """Send one POST request, or a GET if there is no body. Return the JSON response, or raise TryError."""
        deadline = time.monotonic() + timeout
        try:
            connection = self._reuse() or self._connect(timeout)
        except OSError as error:
            raise TryError(caused(self.url, error), sent=False) from error

        # Give the node 90% of the remaining time, so that its own timeout error can still reach us.
        left = max(0.001, deadline - time.monotonic())
        headers = {**headers, "Content-Type": "application/json", "Request-Timeout": f"{int(left * 900) or 1}ms"}
        if self._authorization:
            headers["Authorization"] = self._authorization

        try:
            connection.sock.settimeout(left)
            connection.request("POST" if body else "GET", self._address.path.rstrip("/") + path, body, headers)
            response = connection.getresponse()
            content = response.read()
        except (OSError, http.client.HTTPException) as error:
            connection.close()
            raise TryError(f"{self.url}: {error!r}") from error
        if connection.sock:
            self._idle.append(connection)

        try:
            answer = dict(json.loads(content))
        except ValueError, TypeError:
            answer = None
        if response.status == 200 and answer is not None:
            return answer
        message = (answer or {}).get("message", f"status {response.status}")
        raise TryError(f"{self.url}: {message}", status=response.status, details=(answer or {}).get("details"))

    def _reuse(self) -> http.client.HTTPConnection | None:
        """Return an idle connection that is still open, if there is one."""
        if self._process != os.getpid():  # after a fork, the connections belong to the parent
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
            connection.close()  # an idle socket is readable when the node has closed it

    def _connect(self, timeout: float) -> http.client.HTTPConnection:
        if self._address.scheme == "https":
            return connect_securely(self._address.netloc, timeout, self._credentials, self._ca)
        connection = http.client.HTTPConnection(self._address.netloc, timeout=timeout)
        connection.connect()
        return connection


def in_background[T](send: Callable[[], T]) -> Future[T]:
    """Send a request on another thread, so that the caller can stop waiting: http.client cannot be interrupted."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(send())
        except BaseException as error:
            future.set_exception(error)

    if not workers.offer(run, "cluster"):
        threading.Thread(target=contextvars.copy_context().run, args=[run], name="concordat", daemon=True).start()
    return future
