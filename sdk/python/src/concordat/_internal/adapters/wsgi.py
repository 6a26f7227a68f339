"""Middleware for WSGI applications, such as Flask.

The middleware runs the application in its caller's transaction. It buffers the response until the database work has
been prepared, because the receipts for that work are sent in a response header. A caller may instead ask for a *hold*,
which keeps the work open for further calls. Each hold reserves a server thread for those calls, so the application must
declare the server's thread count in the ``threads`` option.
"""

import functools
import itertools
import sys
from collections.abc import Callable, Iterable, Iterator, Sized
from contextlib import AbstractContextManager
from http.client import responses
from typing import Any, Unpack

from ..request.arrival import Arrival, hide_header
from ..request.context import outside
from ..request.incoming import IncomingRequest, must_send, report_exception
from ..request.route import ServiceOptions
from ..request.service import Service
from ..wire.reply import Reply

# The environ key for the URL rule that Flask matched. The library uses the rule to log each warning only once per
# route.
_PATTERN = "concordat.pattern"

StartResponse = Callable[..., Any]
Application = Callable[[dict[str, Any], StartResponse], Iterable[bytes]]


class Middleware:
    """WSGI middleware that lets the configured routes join their callers' transactions.

    Other routes reject transactional requests. In a transaction, the response is buffered until it is complete. A
    response that exceeds 1 MiB or has the type text/event-stream is streamed instead. The request's database work ends
    when streaming begins, so any later statement fails. On a normal exit, the process waits for pending
    ``after_commit`` callbacks and rolls back its holds.

    If the signing key is missing, every request raises ValueError, whether or not it is in a transaction. The key
    cannot be checked earlier. WSGI has no startup event, and a check in the constructor would break commands such as
    ``flask db upgrade``, which must be able to load the application without a key.

    Args:
        app: The application to wrap. With Flask, write ``app.wsgi_app = Middleware(app.wsgi_app, routes=...)``.
        options: See ``concordat.adapters.ServiceOptions``.
    """

    def __init__(self, app: Application, **options: Unpack[ServiceOptions]) -> None:
        self.app = app
        self._service = Service(**options)
        if options.get("max_holds") and not options.get("threads"):
            raise ValueError(
                "this service cannot hold transactions open, because WSGI does not report the number of threads: give "
                "the middleware the threads option, with the value of the server's --threads, or remove "
                "max_holds [holds-not-supported]"
            )

        self._service.check_holding(self._default_name())
        self._has_served = False

        if "flask" in sys.modules:
            _watch_flask()

    def __call__(self, environ: dict[str, Any], start_response: StartResponse) -> Iterable[bytes]:
        if not self._has_served:
            self._service.check_key()
            self._has_served = True

        # WSGI decodes the path as Latin-1, whereas routers match it as UTF-8.
        path = environ.get("PATH_INFO", "").encode("latin-1", "replace").decode(errors="replace")
        arrival = self._arrival(environ) if Arrival.has_header(environ) else None
        request = self._service.begin(environ["REQUEST_METHOD"], path, arrival)
        if isinstance(request, Reply):
            return _reply(start_response, request)

        hide_header(environ)
        if request:
            return _Exchange(request).run(self.app, environ, start_response)

        # Mark an ordinary request as outside work. Otherwise, a pool in strict mode would assume that the request's
        # statements had escaped from a transaction, and reject them.
        with self._service.ordinary(environ["REQUEST_METHOD"], path):
            body = self.app(environ, start_response)
        return _Body(body, outside) if _is_computed(body, environ) else body

    def _arrival(self, environ: dict[str, Any]) -> Arrival:
        arrival = Arrival.from_wsgi(environ, self)
        arrival.service_name = self._default_name()
        return arrival

    def _default_name(self) -> str:
        application = getattr(self.app, "__self__", self.app)  # Flask's wsgi_app is a bound method
        flask = sys.modules.get("flask")
        return application.name if flask and isinstance(application, flask.Flask) else ""


@functools.cache
def _watch_flask() -> None:
    """Record each request's URL rule, and detect exceptions that an error handler turns into a response."""
    from flask import Flask, request, request_started
    from werkzeug.exceptions import HTTPException

    def note_rule(app: Flask) -> None:
        if request.url_rule:
            request.environ[_PATTERN] = request.url_rule.rule

    request_started.connect(note_rule, weak=False)

    # Flask's got_request_exception signal fires only for unhandled exceptions, so patch handle_user_exception instead.
    original = Flask.handle_user_exception

    @functools.wraps(original)
    def handle(self: Flask, e: Exception) -> Any:
        is_response = isinstance(e, HTTPException) and (e.code is None or e.code < 400)  # as in abort(redirect(url))
        if not is_response:
            report_exception(e)
        return original(self, e)

    Flask.handle_user_exception = handle  # type: ignore[method-assign]


def _is_computed(body: Iterable[bytes], environ: dict[str, Any]) -> bool:
    """Return whether a body is generated lazily. Lists and files stay unwrapped, so the server can optimize them."""
    return not (isinstance(body, Sized) or hasattr(body, "read") or type(body) is environ.get("wsgi.file_wrapper"))


def _reply(start_response: StartResponse, reply: Reply) -> list[bytes]:
    start_response(f"{reply.status} {responses.get(reply.status, 'Unknown')}", reply.headers)
    return [reply.body]


class _Body:
    """Iterates and closes a response body in the request's context, even after the middleware has returned."""

    def __init__(self, body: Iterable[bytes], context: Callable[[], AbstractContextManager[None]]) -> None:
        self._body = body
        self._context = context
        self._chunks: Iterator[bytes] | None = None

    def __iter__(self) -> Iterator[bytes]:
        return self

    def __next__(self) -> bytes:
        with self._context():
            if self._chunks is None:
                self._chunks = iter(self._body)
            return next(self._chunks)

    def close(self) -> None:
        if close := getattr(self._body, "close", None):
            with self._context():
                close()


class _Exchange:
    """Runs one transactional request, and buffers the response until its receipts can be added."""

    def __init__(self, request: IncomingRequest) -> None:
        self._request = request
        self._status = "500 Internal Server Error"
        self._headers: list[tuple[str, str]] = []
        self._buffered: list[bytes] = []
        self._body = _Body((), request.context)
        # True once buffering has ended, after which the application can no longer replace its response.
        self._started = False

    def run(self, app: Application, environ: dict[str, Any], start_response: StartResponse) -> Iterable[bytes]:
        request = self._request
        try:
            with request.context():
                self._body = _Body(app(environ, self._start), request.context)
            self._buffer()
        except BaseException as error:
            # If the library has already failed the run, for example after a deadlock, the exception is only a symptom.
            # Reply with the real reason, so that the caller can retry. Any other exception goes to the server.
            handled = request.failed and isinstance(error, Exception)
            request.pattern = environ.get(_PATTERN, "")
            reply = request.end(None, responds=handled)
            self.close()
            if reply and handled:
                return _reply(start_response, reply)
            raise

        self._started = True
        request.pattern = environ.get(_PATTERN, "")

        # Prepare, hold or roll back. If the work cannot commit, the library's reply replaces the response.
        if reply := request.end(int(self._status[:3]), self._headers):
            self.close()
            return _reply(start_response, reply)

        own = {name.lower() for name, _ in request.headers}
        others = [header for header in self._headers if header[0].lower() not in own]
        start_response(self._status, [*others, *request.headers])
        return self

    def _start(self, status: str, headers: list[tuple[str, str]], exc_info: Any = None) -> Callable[[bytes], None]:
        """The application's ``start_response`` callable, which only records the status and headers.

        An error handler may call it a second time, with ``exc_info``, to replace the response (PEP 3333).
        """
        if exc_info and self._started:
            raise exc_info[1]
        if exc_info:
            report_exception(exc_info[1])

        self._status, self._headers = status, headers
        self._buffered.clear()
        return self._buffered.append

    def _buffer(self) -> None:
        """Read the response until it ends, exceeds the buffer limit, or turns out to be an event stream."""
        size = 0
        for chunk in self._body:
            self._buffered.append(chunk)
            size += len(chunk)
            if must_send(self._headers, size):
                return

    def __iter__(self) -> Iterator[bytes]:
        return itertools.chain(self._buffered, self._body)

    def close(self) -> None:
        self._body.close()
