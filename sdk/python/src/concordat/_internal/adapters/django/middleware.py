"""Django middleware that lets incoming requests join transactions.

The middleware runs the view in the caller's transaction, prepares its database work, and adds the receipts to the
response headers. If the caller asked for a *hold*, the work instead stays open for further calls. If one of those calls
reaches the wrong worker process, it is forwarded to the worker that owns the hold. The module also detects exceptions
that Django turns into responses, so that a failed view's writes never commit.
"""

import asyncio
import functools
import importlib.util
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import Future
from contextlib import AbstractContextManager
from typing import Any, cast

from asgiref.sync import async_to_sync, iscoroutinefunction, markcoroutinefunction, sync_to_async
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.handlers.asgi import ASGIHandler, ASGIRequest
from django.core.handlers.base import BaseHandler
from django.core.handlers.wsgi import WSGIHandler
from django.core.signals import got_request_exception
from django.db import connections
from django.http import HttpRequest, HttpResponse, HttpResponseBase, StreamingHttpResponse
from django.urls import set_urlconf
from django.utils.module_loading import import_string

from ...request.arrival import Arrival, hide_header
from ...request.context import outside
from ...request.incoming import IncomingRequest, report_exception
from ...request.service import Service
from ...wire.reply import Reply
from .connections import check_databases

Context = Callable[[], AbstractContextManager[None]]


class Middleware:
    """Lets the configured routes join their callers' transactions. Other routes reject transactional calls.

    Configure it with the CONCORDAT_SERVICE setting, a dictionary of ``concordat.adapters.ServiceOptions``. Except in
    test mode, the server fails to start if the signing key is missing or a database is unsupported.

    With a StreamingHttpResponse, the request's database work ends before the first chunk is sent, so any statement
    executed during streaming fails.
    """

    sync_capable = True
    async_capable = True

    def __init__(self, get_response: Callable[[HttpRequest], Any]) -> None:
        self._get_response = get_response
        self._service = Service(**getattr(settings, "CONCORDAT_SERVICE", {}))
        self._service.check_key()
        self._service.check_holding(_default_name(), self._obstacle())
        check_databases()

        self._async = iscoroutinefunction(get_response)
        if self._async:
            markcoroutinefunction(self)
        _watch_exceptions()
        _check_rest_framework()

    def __call__(self, request: HttpRequest) -> Any:
        if self._async:
            return self._acall(request)

        incoming = self._service.begin(request.method or "", request.path_info, self._arrival(request))
        if isinstance(incoming, Reply):
            return _response(request, incoming)

        _hide_header(request)
        if incoming is None:
            with self._service.ordinary(request.method or "", request.path_info):
                return _stream_in(outside, self._get_response(request))

        _watch_rest_framework()  # importing REST framework at startup would change the application's import order
        try:
            with incoming.context():
                response = self._get_response(request)
        except BaseException:
            # Django normally turns exceptions into responses before they get here. An exception that does get here goes
            # to the server, so roll back without sending a response.
            incoming.pattern = _pattern(request)
            incoming.end(None, responds=False)
            raise

        incoming.pattern = _pattern(request)
        return _finish(request, incoming, response, incoming.end(response.status_code, response.items()))

    async def _acall(self, request: HttpRequest) -> HttpResponseBase:
        incoming = await self._service.abegin(request.method or "", request.path_info, self._arrival(request))
        if isinstance(incoming, Reply):
            return _response(request, incoming)

        _hide_header(request)
        if incoming is None:
            with self._service.ordinary(request.method or "", request.path_info):
                return _stream_in(outside, await self._get_response(request))

        _watch_rest_framework()
        try:
            with incoming.context():
                response = await self._get_response(request)
        except BaseException:
            incoming.pattern = _pattern(request)
            await incoming.aend(None, responds=False)
            raise

        incoming.pattern = _pattern(request)
        return _finish(request, incoming, response, await incoming.aend(response.status_code, response.items()))

    def _arrival(self, request: HttpRequest) -> Arrival | None:
        """Describe the request and its server for Service, or return None if there is no transaction header."""
        if not Arrival.has_header(request.scope if isinstance(request, ASGIRequest) else request.META):
            return None

        if isinstance(request, ASGIRequest):  # Django starts a thread per ASGI request, so threads are unlimited
            loop = asyncio.get_running_loop() if self._async else async_to_sync(_server_loop)()
            arrival = Arrival.from_asgi(request.scope, request.read, _ForwardedASGIHandler(self), loop)
        else:
            arrival = Arrival.from_wsgi(request.META, _ForwardedWSGIHandler(self))
            arrival.read_body = request.read
        arrival.service_name, arrival.obstacle = _default_name(), self._obstacle()
        return arrival

    def _obstacle(self) -> str:
        """Return an explanation if holds cannot work with the current MIDDLEWARE order, or "" otherwise."""
        if [import_string(path) for path in settings.MIDDLEWARE[:1]] == [type(self)]:
            return ""
        return (
            "another middleware could reject the OPTIONS request that ends the hold, or set a tenant on another "
            'connection: move "concordat.django.Middleware" to the top of MIDDLEWARE'
        )


def _default_name() -> str:
    """Return the default service name, which is the name of the Django project's package."""
    # ROOT_URLCONF may be missing if another middleware sets the URLconf for each request.
    return str(getattr(settings, "ROOT_URLCONF", "")).partition(".")[0]


def _pattern(request: HttpRequest) -> str:
    return f"/{request.resolver_match.route.removeprefix('^')}" if request.resolver_match else ""


def _hide_header(request: HttpRequest) -> None:
    """Remove every copy of the transaction header, so that a view cannot forward it to another service."""
    if "HTTP_CONCORDAT_TRANSACTION" not in request.META:
        return

    hide_header(request.META)
    vars(request).pop("headers", None)  # a cached copy of META
    if isinstance(request, ASGIRequest):
        hide_header(cast("dict[str, Any]", request.scope))


async def _server_loop() -> asyncio.AbstractEventLoop:
    """Return the ASGI server's event loop. Synchronous code reaches that loop by calling this with async_to_sync."""
    return asyncio.get_running_loop()


class _ForwardedWSGIHandler(WSGIHandler):
    """Handles requests forwarded by other worker processes.

    An ordinary WSGIHandler would build a new middleware chain. This one calls the existing Middleware instance, because
    that instance owns the holds.
    """

    def __init__(self, middleware: Middleware) -> None:
        self._middleware = middleware

    def get_response(self, request: HttpRequest) -> Any:
        set_urlconf(settings.ROOT_URLCONF)
        response = self._middleware(request)
        _after_close(response, request.close)
        _after_close(response, connections.close_all)  # the thread ends with the request
        return response


class _ForwardedASGIHandler(ASGIHandler):
    """The ASGI counterpart of the handler above."""

    def __init__(self, middleware: Middleware) -> None:
        self._middleware: Any = middleware if iscoroutinefunction(middleware) else sync_to_async(middleware)

    async def get_response_async(self, request: HttpRequest) -> Any:
        set_urlconf(settings.ROOT_URLCONF)
        response = await self._middleware(request)
        _after_close(response, request.close)
        return response


@functools.cache
def _watch_exceptions() -> None:
    """Detect exceptions before Django turns them into responses."""

    def report(**signal: object) -> None:
        if error := sys.exc_info()[1]:
            report_exception(error)

    got_request_exception.connect(report, weak=False)

    # If an inner middleware's process_exception hook returns a response, Django neither sends the signal nor passes the
    # exception to our middleware. Patch the method that calls those hooks, so that the exception is still detected.
    original = BaseHandler.process_exception_by_middleware

    @functools.wraps(original)
    def process(self: BaseHandler, exception: Exception, request: HttpRequest) -> Any:
        report_exception(exception)
        return original(self, exception, request)

    BaseHandler.process_exception_by_middleware = process  # type: ignore[method-assign]


def _check_rest_framework() -> None:
    """Check that Django REST framework, if installed, is version 3.x.

    The library detects exceptions by patching APIView.handle_exception, which is a documented API in 3.x. Other
    versions might bypass that method.
    """
    if importlib.util.find_spec("rest_framework"):
        version = importlib.import_module("rest_framework").VERSION
        if not version.startswith("3."):
            raise ImproperlyConfigured(
                f"concordat needs Django REST framework 3.x, but found {version} [unsupported-framework]"
            )


@functools.cache
def _watch_rest_framework() -> None:
    """Detect exceptions that Django REST framework handles inside its views, where Django cannot see them."""
    if not importlib.util.find_spec("rest_framework"):
        return
    view = importlib.import_module("rest_framework.views").APIView
    original = view.handle_exception

    @functools.wraps(original)
    def handle(self: object, exc: Exception) -> Any:
        report_exception(exc)
        return original(self, exc)

    view.handle_exception = handle


class _ReplyResponse(HttpResponse):
    """A response that preserves repeated headers, such as Set-Cookie in a response from another worker."""

    def __init__(self, reply: Reply) -> None:
        super().__init__(reply.body, status=reply.status)
        del self["Content-Type"]
        self._repeated = []
        for name, value in reply.headers:
            if self.has_header(name):
                self._repeated.append((name, value))
            else:
                self[name] = value

    def items(self) -> Any:
        return [*super().items(), *self._repeated]


def _response(request: HttpRequest, reply: Reply) -> HttpResponse:
    response = _ReplyResponse(reply)

    # These statuses ask the caller to resend the request, because the hold is on another replica (421) or this replica
    # is busy (429). Both are routine, so suppress Django's warning.
    if reply.status in (421, 429):
        vars(response)["_has_been_logged"] = True
    _delay_stop(request, response, reply.callbacks_done)
    return response


def _delay_stop(request: HttpRequest, response: HttpResponseBase, callbacks_done: Future[None] | None) -> None:
    # Pending callbacks must finish before the server stops, but Django has no graceful shutdown hook. An ASGI server
    # does wait for unfinished requests, so keep this request open until its callbacks are done. That is harmless: the
    # response has been sent, and the request has its own thread. A WSGI process waits for callbacks at exit instead.
    if callbacks_done and isinstance(request, ASGIRequest):
        _after_close(response, callbacks_done.result)


def _finish(
    request: HttpRequest, incoming: IncomingRequest, response: HttpResponseBase, reply: Reply | None
) -> HttpResponseBase:
    """Return the library's ``reply`` if there is one, and otherwise the view's response with the receipts added."""
    if reply:
        replacement = _response(request, reply)
        _after_close(replacement, response.close)  # the original response may have an open file
        return replacement

    _delay_stop(request, response, incoming.callbacks_done)
    for name, value in incoming.headers:
        response[name] = value
    return _stream_in(incoming.context, response)


def _after_close(response: HttpResponseBase, action: Callable[[], object]) -> None:
    close = response.close

    def close_and_act() -> None:
        close()
        action()

    vars(response)["close"] = close_and_act


def _stream_in(context: Context, response: HttpResponseBase) -> HttpResponseBase:
    """Make a streamed body run in the request's context, although it is read after the middleware has returned."""
    if isinstance(response, StreamingHttpResponse) and getattr(response, "file_to_stream", None) is None:
        content: Any = response.streaming_content
        response.streaming_content = (_astream if response.is_async else _stream)(context, content)
    return response


def _stream(context: Context, chunks: Iterator[bytes]) -> Iterator[bytes]:
    while True:
        with context():
            chunk = next(chunks, None)
        if chunk is None:
            return
        yield chunk


async def _astream(context: Context, chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    while True:
        with context():
            chunk = await anext(chunks, None)
        if chunk is None:
            return
        yield chunk
