"""Incoming requests."""

from __future__ import annotations

import functools
import importlib.util
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractContextManager
from typing import Any

from asgiref.sync import iscoroutinefunction, markcoroutinefunction
from django.conf import settings
from django.core.handlers.asgi import ASGIRequest
from django.core.handlers.base import BaseHandler
from django.core.signals import got_request_exception
from django.http import HttpRequest, HttpResponse, HttpResponseBase, StreamingHttpResponse

from .. import local
from ..adapters import RECEIPTS_HEADER, IncomingRequest, Reply, Service, report_exception

Context = Callable[[], AbstractContextManager[None]]


class Middleware:
    """Run each request that has a verified transaction header as a part of that transaction.

    The setting CONCORDAT_SERVICE is a dictionary of ``concordat.adapters.ServiceOptions``.
    A StreamingHttpResponse is prepared before its first part, and its statements fail.
    """

    sync_capable = True
    async_capable = True

    def __init__(self, get_response: Callable[[HttpRequest], Any]) -> None:
        self._get_response = get_response
        self._service = Service(**getattr(settings, "CONCORDAT_SERVICE", {}))
        self._async = iscoroutinefunction(get_response)
        if self._async:
            markcoroutinefunction(self)
        _watch_exceptions()

    def __call__(self, request: HttpRequest) -> Any:
        if self._async:
            return self._acall(request)

        incoming = self._begin(request)
        if isinstance(incoming, Reply):
            return _response(incoming)
        if incoming is None:
            with local():
                return _stream_in(local, self._get_response(request))

        try:
            with incoming.context():
                response = self._get_response(request)
        except BaseException:
            incoming.end(None)
            raise
        return _finish(request, incoming, response, incoming.end(response.status_code, response.items()))

    async def _acall(self, request: HttpRequest) -> HttpResponseBase:
        incoming = self._begin(request)
        if isinstance(incoming, Reply):
            return _response(incoming)
        if incoming is None:
            with local():
                return _stream_in(local, await self._get_response(request))

        try:
            with incoming.context():
                response = await self._get_response(request)
        except BaseException:
            await incoming.aend(None)
            raise
        return _finish(request, incoming, response, await incoming.aend(response.status_code, response.items()))

    def _begin(self, request: HttpRequest) -> IncomingRequest | Reply | None:
        header = request.META.get("HTTP_CONCORDAT_TRANSACTION")
        incoming = self._service.begin(request.method or "", request.path_info, header, asynchronous=self._async)
        if isinstance(incoming, IncomingRequest):
            _watch_rest_framework()  # not at the start, where it would change the order of the application's imports
        return incoming


@functools.cache
def _watch_exceptions() -> None:
    """Notice exceptions before Django turns them into responses."""

    def report(**signal: object) -> None:
        if error := sys.exc_info()[1]:
            report_exception(error)

    got_request_exception.connect(report, weak=False)

    # If another middleware's process_exception answers, Django sends no signal, and does not ask the outer ones.
    original = BaseHandler.process_exception_by_middleware

    @functools.wraps(original)
    def process(self: BaseHandler, exception: Exception, request: HttpRequest) -> Any:
        report_exception(exception)
        return original(self, exception, request)

    BaseHandler.process_exception_by_middleware = process  # type: ignore[method-assign]


@functools.cache
def _watch_rest_framework() -> None:
    """Django REST framework handles exceptions inside its views, so Django does not see them."""
    if not importlib.util.find_spec("rest_framework"):
        return
    view = importlib.import_module("rest_framework.views").APIView
    original = view.handle_exception

    @functools.wraps(original)
    def handle(self: object, exc: Exception) -> Any:
        report_exception(exc)
        return original(self, exc)

    view.handle_exception = handle


def _response(reply: Reply) -> HttpResponse:
    return HttpResponse(reply.body, status=reply.status, headers=dict(reply.headers))


def _finish(
    request: HttpRequest, incoming: IncomingRequest, response: HttpResponseBase, reply: Reply | None
) -> HttpResponseBase:
    if reply:
        replacement = _response(reply)
        _after_close(replacement, response.close)  # it may have an open file
        return replacement

    if incoming.callbacks_done and isinstance(request, ASGIRequest):
        # Django has no hook for a graceful stop, but an ASGI server waits for the request. The response is sent by
        # then, and the thread is the request's own. A WSGI process waits when it exits.
        _after_close(response, incoming.callbacks_done.result)

    response[RECEIPTS_HEADER] = incoming.receipts
    return _stream_in(incoming.context, response)


def _after_close(response: HttpResponseBase, action: Callable[[], object]) -> None:
    close = response.close

    def close_and_act() -> None:
        close()
        action()

    vars(response)["close"] = close_and_act


def _stream_in(context: Context, response: HttpResponseBase) -> HttpResponseBase:
    """The server reads a stream after the middleware has returned. That code needs the request's context."""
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
