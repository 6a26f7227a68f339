"""An adapter for the aiohttp client, version 3.12 or newer. Copy this file, and create your session like this:

    session = aiohttp.ClientSession(middlewares=[join_transaction], trace_configs=[calls])

Put ``join_transaction`` last in the list, so that it sees every retry made by other middleware. If you pass
``middlewares`` to an individual request, include ``join_transaction`` there too.

A transaction can call only hosts that cannot be public. Name your other services in ``DESTINATIONS``.

If the transaction uses the ``hold`` option, keep the session open until the transaction ends. With that option,
services leave their database transactions open between calls, and the library uses the session to end each one with an
OPTIONS request.
"""

from collections.abc import AsyncIterable, AsyncIterator, Awaitable
from types import SimpleNamespace
from typing import Any, cast

from aiohttp import (
    ClientConnectorError,
    ClientHandlerType,
    ClientRequest,
    ClientResponse,
    ClientSession,
    ClientTimeout,
    ConnectionTimeoutError,
    StreamReader,
    TraceConfig,
)

import concordat
from concordat.adapters import (
    RECEIPTS_HEADER,
    TRANSACTION_HEADER,
    Answer,
    Destinations,
    OutgoingCall,
    Transmission,
    check_handover,
    register_client,
)

DESTINATIONS = Destinations([])  # such as "payments.example.com"


async def _begin_call(session: ClientSession, context: SimpleNamespace, event: object) -> None:
    context.call = OutgoingCall(DESTINATIONS).__enter__() if concordat.in_transaction() else None


async def _end_call(session: ClientSession, context: SimpleNamespace, event: object) -> None:
    error = getattr(event, "exception", None)
    if call := vars(context).pop("call", None):
        call.__exit__(type(error) if error else None)


register_client()

# Use trace events to mark the start and end of a call, because they fire only once, whereas middleware runs again for
# every redirect.
calls = TraceConfig()
calls.on_request_start.append(_begin_call)
calls.on_request_end.append(_end_call)
calls.on_request_exception.append(_end_call)


async def join_transaction(request: ClientRequest, handler: ClientHandlerType) -> ClientResponse:
    if not concordat.in_transaction():
        check_handover()

        # A handler may have copied this header from its incoming request. Forwarding it would make the called service
        # prepare work that is never committed.
        request.headers.popall(TRANSACTION_HEADER, None)
        return await handler(request)

    call = OutgoingCall.current()
    if not call:
        raise concordat.Error("the session lacks trace_configs=[calls]")

    # Buffer the body, because the request may have to be resent until it reaches the replica that has the hold.
    if call.holding and request.body:
        await request.update_body(await request.body.as_bytes())

    async def transmit(transmission: Transmission) -> Answer[ClientResponse]:
        if transmission.ends_hold:
            response = await _send_options(request, transmission)
        else:
            request.headers.update(transmission.headers)
            response = await handler(request)
        receipts = ",".join(response.headers.getall(RECEIPTS_HEADER, []))
        return Answer(response, response.status, receipts, response.read, response.release)

    response = await call.asend(
        request.method,
        str(request.url),
        request.headers.copy(),
        transmit,
        repeatable=call.holding or not request.body,
        is_connect_error=lambda error: isinstance(error, ClientConnectorError | ConnectionTimeoutError),
    )
    response.content = cast(StreamReader, _WatchedBody(response.content, call))
    return response


class _WatchedBody:
    """Notifies the call if reading the body fails, which can happen after aiohttp has returned the response."""

    def __init__(self, body: StreamReader, call: OutgoingCall) -> None:
        self._body = body
        self._call = call

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self._body, name)
        if name.startswith("read") and name != "read_nowait":
            return lambda *args, **options: self._read(attribute(*args, **options))
        if name.startswith("iter_"):
            return lambda *args, **options: self._iterate(attribute(*args, **options))
        return attribute

    def __aiter__(self) -> AsyncIterator[Any]:
        return self._iterate(self._body)

    async def _read(self, part: Awaitable[Any]) -> Any:
        with self._call.reading_body():
            return await part

    async def _iterate(self, parts: AsyncIterable[Any]) -> AsyncIterator[Any]:
        iterator = aiter(parts)
        while (part := await self._read(anext(iterator, None))) is not None:
            yield part


async def _send_options(request: ClientRequest, transmission: Transmission) -> ClientResponse:
    with concordat.outside():  # this request is the library's own, not an application call
        return await request.session.options(
            request.url,
            headers=transmission.headers,
            timeout=ClientTimeout(transmission.timeout),
            ssl=request.ssl,
            proxy=request.proxy,
            middlewares=(),
            allow_redirects=False,
            raise_for_status=False,
        )
