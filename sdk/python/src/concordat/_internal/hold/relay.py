"""Forwards a request to the worker process that owns its hold (H4).

When a service keeps a database transaction open between calls (a *hold*), every later call must reach the process that
has the connection (the *holder*).

gunicorn and uvicorn workers share one port, so a load balancer cannot choose among them. Each worker that owns holds
therefore also listens on a Unix socket. The socket's name consists of a hash and the holder's name. The hash covers
both the service and the address on which the request arrived, so a request is never forwarded to a different service,
even one with the same name.

Each connection carries one request. The response consists of the status and headers, the body chunks, and a final None.
All values are serialized with ``marshal``, which is safe because only the current user can access the socket directory.

A socket's modification time is set in the future, to the time when its worker's last hold expires. The other workers
can thus check cheaply whether that worker may still have a hold. If so, they keep a thread free for forwarding calls to
it.
"""

import hashlib
import marshal
import os
import socket
import stat
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ..log import logger
from ..wire.reply import Reply

# Sends one part of a response back to the forwarding worker.
Emit = Callable[[Any], None]


@dataclass(frozen=True)
class Worker:
    """What the relay needs to know about a request and the worker process that received it."""

    address: object  # the local address on which the request arrived
    # The serializable part of the WSGI environ or ASGI scope.
    request: dict[str, Any]
    serve: Callable[[dict[str, Any], bytes, Emit], None]  # handles a forwarded request; called on a new thread
    blocks: bool  # whether forwarding a request occupies one of the server's threads


def _private_directory() -> Path:
    """Return the directory for the sockets, creating it if necessary. Raise OSError if other users can access it."""
    if not hasattr(os, "geteuid"):
        raise OSError("this system has no Unix sockets")

    directory = Path(tempfile.gettempdir(), f"concordat-{os.geteuid()}")
    directory.mkdir(mode=0o700, exist_ok=True)
    status = directory.lstat()
    is_private = stat.S_ISDIR(status.st_mode) and status.st_uid == os.geteuid() and not status.st_mode & 0o077
    if not is_private:  # another user could read the requests, and forge the responses
        raise PermissionError(f"{directory} is accessible to other users: remove it, or set TMPDIR")
    return directory


def _remove_dead_sockets(directory: Path) -> None:
    """Remove sockets left behind by killed workers. Recent sockets are skipped, as they may not be listening yet."""
    for path in directory.iterdir():
        with suppress(OSError), socket.socket(socket.AF_UNIX) as probe:
            probe.setblocking(False)
            try:
                if path.stat().st_mtime < time.time() - 60:
                    probe.connect(str(path))
            except ConnectionRefusedError:
                path.unlink()


class Relay:
    """Forwards a service's requests to other workers (``forward``), and accepts requests from them (``listen``)."""

    def __init__(self, service: object, holder: str) -> None:
        """Create a relay for the worker named ``holder``. ``service`` must have the same repr in all workers."""
        self._service = service
        self._holder = holder
        self._mutex = threading.Lock()
        self._sockets: dict[Path, socket.socket] = {}
        self._has_warned = False

    def listen(self, worker: Worker, seconds: float) -> None:
        """Make a new hold, which lasts at most ``seconds``, reachable by the other workers."""
        try:
            with self._mutex:
                path = self._path(worker, self._holder)
                if not path.exists():  # on first use, or after a temp-file cleaner has removed the socket
                    self._open(path, worker)

                expires = max(path.stat().st_mtime, time.time() + seconds)
                os.utime(path, (expires, expires))  # other_worker_holds reads the expiry from the modification time
        except OSError as error:
            if not self._has_warned:
                logger.warning(
                    "workers cannot forward calls to each other, so calls to a hold need more attempts: "
                    "%s [workers-cannot-forward]",
                    error,
                )
            self._has_warned = True

    def other_worker_holds(self, worker: Worker) -> bool:
        """Return whether another worker may own a hold, whose calls this worker might have to forward."""
        with suppress(OSError):
            own = self._path(worker, self._holder)
            others = set(own.parent.glob(own.name.replace(self._holder, "*"))) - {own}
            return any(path.stat().st_mtime > time.time() for path in others)
        return False

    def reaches(self, worker: Worker, holder: str) -> bool:
        """Return whether ``holder`` is a worker of the same server, rather than a replica elsewhere."""
        with suppress(OSError):
            return self._path(worker, holder).exists()
        return False

    def forward(self, worker: Worker, holder: str, body: bytes, seconds: float) -> Reply | None:
        """Forward a request and return the complete response, or None if the holder has exited or times out."""
        deadline = time.monotonic() + seconds
        with suppress(OSError, EOFError), socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(seconds)
            connection.connect(str(self._path(worker, holder)))
            connection.sendall(marshal.dumps((worker.request, body)))

            with connection.makefile("rb") as stream:
                status, headers = marshal.load(stream)
                parts: list[bytes] = []
                while time.monotonic() < deadline:
                    if (part := marshal.load(stream)) is None:
                        return Reply(status, headers, b"".join(parts))
                    parts.append(part)
        return None

    def close(self) -> None:
        with self._mutex:
            for path in list(self._sockets):
                self._close(path)

    def _path(self, worker: Worker, holder: str) -> Path:
        """Return the path of a holder's socket. The parent's process id separates the workers of different servers."""
        identity = repr((self._service, worker.address, os.getppid()))
        return _private_directory() / f"{hashlib.sha256(identity.encode()).hexdigest()[:16]}-{holder}"

    def _open(self, path: Path, worker: Worker) -> None:
        self._close(path)
        _remove_dead_sockets(path.parent)

        listener = self._sockets[path] = socket.socket(socket.AF_UNIX)
        listener.bind(str(path))
        listener.listen(socket.SOMAXCONN)
        _start(_accept, listener, worker)

    def _close(self, path: Path) -> None:
        if listener := self._sockets.pop(path, None):
            with listener, suppress(OSError):
                path.unlink(missing_ok=True)
                listener.shutdown(socket.SHUT_RDWR)  # wakes the thread that is blocked in accept


def _start(*call: Any) -> None:
    """Start a thread that inherits no context variables from the current request."""
    threading.Thread(target=Context().run, args=call, name="concordat-relay", daemon=True).start()


def _accept(listener: socket.socket, worker: Worker) -> None:
    with listener, suppress(OSError):
        while True:
            _start(_serve, listener.accept()[0], worker)


def _serve(connection: socket.socket, worker: Worker) -> None:
    with connection, connection.makefile("rb") as stream:
        try:
            request, body = marshal.load(stream)
        except OSError, EOFError:  # for example, a probe from _remove_dead_sockets
            return

        try:
            worker.serve(request, body, lambda value: connection.sendall(marshal.dumps(value)))
        except Exception:
            logger.exception("a request from another worker failed [workers-cannot-forward]")
