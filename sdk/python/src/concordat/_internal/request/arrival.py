"""Collects what the library needs to know about an incoming request and the WSGI or ASGI server that received it.

The server matters for two reasons when a service keeps a database transaction open between calls (a *hold*). First, a
thread must stay free for the next call, so the library needs to know the number of threads. WSGI does not expose that
number, so the application must declare it.

Second, a call that reaches the wrong worker process should be forwarded to the one with the open transaction. That is
safe only if no application middleware has run yet, because any state that it set up would be lost. Neither WSGI nor
ASGI reveals which middleware has run, so the call stack is inspected. If forwarding is unsafe, the sender resends the
request until it reaches the right worker.
"""

import asyncio
import functools
import inspect
import io
import math
import sys
from collections.abc import Awaitable, Callable, Iterator, Mapping, MutableMapping
from dataclasses import dataclass, field
from typing import Any

from ..hold.relay import Emit, Worker
from ..runtime import Asyncio, wait_for
from ..wire.problem import Problem

# Packages whose middleware may run before ours. A forwarded request loses whatever such middleware has set up in the
# first worker. That is harmless for these packages, because none of them selects a tenant or user before our middleware
# runs.
_NEUTRAL_PACKAGES = {
    *("concordat", "asgiref", "django", "fastapi", "flask", "starlette", "werkzeug"),
    *("ddtrace", "newrelic", "opentelemetry", "sentry_sdk", "whitenoise"),
}
# A stack frame from one of these packages belongs to the server, so the search for outer middleware stops there.
_SERVER_PACKAGES = {"asyncio", "concurrent", "daphne", "granian", "gunicorn", "hypercorn", "uvicorn", "waitress"}
# The keys of an ASGI scope that describe the request itself. Only these are sent to another worker.
_ASGI_REQUEST = {
    *("type", "asgi", "http_version", "method", "scheme", "path", "raw_path", "query_string", "root_path"),
    *("headers", "client", "server"),
}
# The environ key that marks a request as forwarded by another worker, so that it is not forwarded again.
_FORWARDED = "concordat.passed"
# The environ or scope key under which ``hide_header`` saves the transaction header.
_HIDDEN = "concordat.transaction"


def hide_header(request: MutableMapping[str, Any]) -> None:
    """Remove the transaction header from a WSGI environ or an ASGI scope, before the application sees it.

    A handler might otherwise copy the header into an outgoing request that bypasses the library. The called service
    would prepare its work, but nothing would collect the receipts, so that work would never commit.
    """
    if "HTTP_CONCORDAT_TRANSACTION" in request:
        request[_HIDDEN] = request.pop("HTTP_CONCORDAT_TRANSACTION")

    headers = request.get("headers", ())
    if values := [value.decode("latin-1") for name, value in headers if name == b"concordat-transaction"]:
        request[_HIDDEN] = ",".join(values)
        request["headers"] = [(name, value) for name, value in headers if name != b"concordat-transaction"]


def _hidden_header(request: Mapping[str, Any]) -> dict[str, str]:
    """Return the header that ``hide_header`` saved, if any.

    If the Concordat middleware is accidentally installed twice, the inner one must still see the header. It would
    otherwise run the handler outside the transaction.
    """
    return {"concordat-transaction": request[_HIDDEN]} if _HIDDEN in request else {}


@dataclass
class Arrival:
    """Describes an incoming request that carries a transaction header.

    Create it with ``from_wsgi`` or ``from_asgi``.
    """

    headers: Mapping[str, str]
    """All request headers, with lowercase names. Repeated headers are joined with commas."""
    read_body: Callable[[], bytes | Awaitable[bytes]] = bytes
    """Consumes and returns the whole body. It is called only if the handler will not run in this process."""
    threads: float | None = None
    """How many handlers this process can run concurrently, or math.inf for no limit.

    If this is None, the service supports holds only if its ``threads`` option is set.
    """
    service_name: str = ""
    """The framework's name for the application, if it has one."""
    obstacle: str = ""
    """If this configuration cannot support holds, an explanation that names the setting to change."""
    # What is needed to forward this request to another worker process, or None if it must not be forwarded.
    _worker: Worker | None = field(default=None, init=False)

    @staticmethod
    def has_header(request: Mapping[str, Any]) -> bool:
        """Return whether a WSGI environ or an ASGI scope has a transaction header, even after ``hide_header``."""
        in_scope = any(name == b"concordat-transaction" for name, _ in request.get("headers", ()))
        return in_scope or "HTTP_CONCORDAT_TRANSACTION" in request or _HIDDEN in request

    @classmethod
    def from_wsgi(cls, environ: dict[str, Any], app: Callable[..., Any]) -> Arrival:
        """Describe a WSGI request.

        ``app`` handles requests forwarded by other workers, and must include the Concordat middleware.
        """
        headers = {key[5:].lower().replace("_", "-"): value for key, value in environ.items() if key[:5] == "HTTP_"}
        arrival = cls(_hidden_header(environ) | headers, functools.partial(_read_wsgi, environ))
        if _FORWARDED in environ:
            return arrival

        arrival.threads = None if environ.get("wsgi.multithread") else 1
        if environ.get("wsgi.multiprocess") and _is_outermost():
            # Only workers that listen on the same address forward requests to each other. Prefer the socket's real
            # address, because on a Unix socket the client controls SERVER_NAME and SERVER_PORT.
            address = environ.get("SERVER_NAME"), environ.get("SERVER_PORT")
            if connection := environ.get("gunicorn.socket"):  # other servers do not set this key
                address = connection.getsockname()
            request = {key: value for key, value in environ.items() if type(value) in (str, bool, int)}
            serve = functools.partial(_serve_wsgi, app)
            arrival._worker = Worker((address, environ.get("SCRIPT_NAME")), request, serve, blocks=True)
        return arrival

    @classmethod
    def from_asgi(
        cls,
        scope: Mapping[str, Any],
        read_body: Callable[[], bytes | Awaitable[bytes]],
        app: Callable[..., Any],
        loop: asyncio.AbstractEventLoop,
    ) -> Arrival:
        """Describe an ASGI request.

        ``app`` is as in ``from_wsgi``, and ``loop`` is the server's event loop. Set ``threads`` on the result if the
        framework runs sync handlers in a bounded thread pool.
        """
        values: dict[str, list[str]] = {}
        for name, value in scope["headers"]:
            values.setdefault(name.decode("latin-1"), []).append(value.decode("latin-1"))
        headers = {name: ",".join(each) for name, each in values.items()}
        arrival = cls(_hidden_header(scope) | headers, read_body, math.inf)

        # An unfamiliar key in the scope, such as "user", was added by an outer middleware. Forwarding would lose it.
        added_keys = {key.partition(".")[0] for key in scope} - _ASGI_REQUEST - {"app", "state", "extensions"}
        if scope.get("server") and added_keys <= _NEUTRAL_PACKAGES and _is_outermost():
            request = {key: scope[key] for key in _ASGI_REQUEST & scope.keys()}
            serve = functools.partial(_serve_asgi, app, loop, dict(scope.get("state", {})))
            arrival._worker = Worker((scope["server"], scope.get("root_path")), request, serve, blocks=False)
        return arrival


def _calling_packages() -> Iterator[str]:
    """Yield the top-level package of each frame on the call stack, innermost first."""
    frame = inspect.currentframe()
    while frame:
        yield frame.f_globals.get("__name__", "").partition(".")[0]
        frame = frame.f_back


def _is_outermost() -> bool:
    """Return whether only packages in _NEUTRAL_PACKAGES stand between the server and our middleware."""
    outer = next((package for package in _calling_packages() if package not in _NEUTRAL_PACKAGES), None)
    return outer is None or outer in _SERVER_PACKAGES


def _read_wsgi(environ: dict[str, Any]) -> bytes:
    stream, length = environ["wsgi.input"], int(environ.get("CONTENT_LENGTH") or 0)
    body: bytes = stream.read() if environ.get("wsgi.input_terminated") else stream.read(length)
    if len(body) < length:
        raise ConnectionError(
            Problem("cancelled", "the caller closed the connection before the end of the request body")
        )
    return body


def _serve_wsgi(app: Callable[..., Any], request: dict[str, Any], body: bytes, emit: Emit) -> None:
    """Run a request that another worker has forwarded, taking the role of the WSGI server.

    ``emit`` sends the response back to that worker: first ``(status, headers)``, then each chunk of the body, and
    finally None.
    """
    started = False

    def start_response(status: str, headers: list[tuple[str, str]], exc_info: object = None) -> Emit:
        nonlocal started
        started = True
        emit((int(status[:3]), [(_plain(name), _plain(value)) for name, value in headers]))
        return emit

    streams = {"wsgi.input": io.BytesIO(body), "wsgi.errors": sys.stderr}
    try:
        response = app({**request, **streams, "wsgi.version": (1, 0), _FORWARDED: True}, start_response)
    except Exception:
        if not started:  # respond with an error, as a WSGI server would
            start_response("500", [])
            emit(None)
        raise

    try:
        for part in response:
            emit(bytes(part))
        emit(None)
    finally:
        if hasattr(response, "close"):
            response.close()


def _plain(text: str) -> str:
    """Convert to a plain str, because marshal rejects subclasses such as Django's SafeString."""
    return text.encode().decode()


def _serve_asgi(
    app: Callable[..., Any],
    loop: asyncio.AbstractEventLoop,
    state: dict[str, Any],
    request: dict[str, Any],
    body: bytes,
    emit: Emit,
) -> None:
    """Run a forwarded ASGI request on the server's event loop, and block until the application returns."""
    unread = [{"type": "http.request", "body": body}]
    sent = asyncio.Event()

    async def receive() -> dict[str, Any]:
        if unread:
            return unread.pop()
        await sent.wait()
        return {"type": "http.disconnect"}

    async def send(message: Mapping[str, Any]) -> None:
        await Asyncio().block(lambda: _emit_asgi(message, emit))
        if message["type"] == "http.response.body" and not message.get("more_body"):
            sent.set()

    asyncio.run_coroutine_threadsafe(wait_for(app({**request, "state": dict(state)}, receive, send)), loop).result()


def _emit_asgi(message: Mapping[str, Any], emit: Emit) -> None:
    if message["type"] == "http.response.start":
        headers = [(name.decode("latin-1"), value.decode("latin-1")) for name, value in message.get("headers", ())]
        emit((int(message["status"]), headers))
    elif message["type"] == "http.response.body":
        emit(bytes(message.get("body", b"")))
        if not message.get("more_body"):
            emit(None)
