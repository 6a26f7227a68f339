"""The adapter for httpx and httpx2, sync and async. It relies on their common interface, and imports neither.

The adapter wraps a client at two levels. The wrapper around ``send`` marks the start and end of each application call,
including any redirects. The wrapper around the transport passes each HTTP request to OutgoingCall, which adds the
transaction header and checks the response. If services keep their database transactions open between calls (*holds*),
the library also uses the transport to resend requests that reach the wrong replica, and to end each hold with an
OPTIONS request.
"""

import functools
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from ..hold.exchange import Answer, Transmission
from ..request.call import OutgoingCall, register_client
from ..request.context import in_transaction
from ..request.handover import check_handover
from ..wire.destinations import Destinations
from ..wire.errors import Error
from ..wire.signing import RECEIPTS_HEADER, TRANSACTION_HEADER
from .overrides import overridden, override


def wrap[ClientT](client: ClientT, *, destinations: Iterable[str] = ()) -> ClientT:
    """Make a Client or AsyncClient propagate the active transaction, and return the same client.

    The client keeps its configuration. In a transaction, a call's timeouts are capped at the run's remaining time, and
    calling a service that does not participate raises MissingReceiptError. The result of ``copy.copy`` is wrapped too.

    A transaction can call only the ``destinations`` and the origin of the client's ``base_url``. Without a
    ``base_url``, it can also call hosts that cannot be public, such as 10.0.0.7, payments or payments.shop.svc.

    Args:
        client: The client to wrap. Wrapping it again adds to its destinations.
        destinations: Further hosts that a transaction may call, each as a host, ``HOST:PORT``, ``*.DOMAIN`` or a URL.
            Name only your own services, because they receive the transaction's signed header.

    Raises:
        TypeError: The argument is not a client from a supported version of httpx or httpx2.
        ValueError: A destination is malformed.
    """
    # The public extension points are not enough. Event hooks do not see failed calls, and passing a custom transport to
    # the constructor silently discards the verify, limits and proxy settings.
    select = getattr(client, "_transport_for_url", None)
    if select is None:
        raise TypeError(
            f"{type(client)} is not a Client or AsyncClient of httpx 0.x or httpx2 2.x [unsupported-framework]"
        )

    named = Destinations([*Destinations(destinations), *vars(client).get("_concordat_destinations", ())])
    register_client()
    if not isinstance(select, _Selector):
        wrap_copy = functools.partial(wrap, destinations=named)
        send = _as_one_call(client)
        override(client, wrap_copy, _transport_for_url=_Selector(client), send=send, _concordat_destinations=named)
    vars(client)["_concordat_destinations"] = named
    return client


def _as_one_call(client: Any) -> Any:
    """Wrap the client's ``send`` method, so that a request and its redirects form one OutgoingCall."""

    def call(request: Any) -> AbstractContextManager[object]:
        check_handover()
        if not in_transaction():
            return nullcontext()

        outgoing = OutgoingCall(client._concordat_destinations)
        # Check the URL that the application gave. An event hook may replace its host by the address of a replica.
        if client.base_url.host:
            outgoing.check_destination(str(request.url), str(client.base_url))
        return outgoing

    send = overridden(client, "send")

    def blocking(request: Any, *args: Any, **options: Any) -> Any:
        with call(request):
            return send(request, *args, **options)

    async def asynchronous(request: Any, *args: Any, **options: Any) -> Any:
        with call(request):
            return await send(request, *args, **options)

    return asynchronous if hasattr(client, "aclose") else blocking


class _Selector:
    """Replaces the client's method for choosing a transport, and wraps whichever transport that method returns."""

    def __init__(self, client: Any) -> None:
        self._client = client
        self._select = overridden(client, "_transport_for_url")

    def __call__(self, url: object) -> _Transport:
        return _Transport(self._client, self._select(url))


def _has_content(request: Any) -> bool:
    """Return whether the request body is in memory, so that the request can be sent more than once."""
    try:
        return request.content is not None
    except RuntimeError:  # the body is a stream
        return False


def _is_connect_error(error: Exception) -> bool:
    """Return whether connecting failed. Compare class names, because httpx and httpx2 have separate exceptions."""
    return type(error).__name__ in ("ConnectError", "ConnectTimeout")


def _current_call() -> OutgoingCall:
    if call := OutgoingCall.current():
        return call
    raise Error(
        "this call bypassed the send method of the wrapped client: wrap the client before it is passed on",
        name="not-wrapped",
    )


def _without_header(request: Any) -> Any:
    """Remove a copied transaction header, which would make the service prepare work that is never committed."""
    request.headers.pop(TRANSACTION_HEADER, None)
    return request


class _WatchedStream:
    """Notifies the call if reading the response body fails.

    With ``client.stream``, this can happen after ``send`` has returned. The application then believes that the call
    failed, so the service's writes must not commit.
    """

    def __init__(self, stream: Any, call: OutgoingCall) -> None:
        self._stream = stream
        self._call = call

    def __iter__(self) -> Iterator[bytes]:
        with self._call.reading_body():
            yield from self._stream

    async def __aiter__(self) -> AsyncIterator[bytes]:
        chunks = aiter(self._stream)
        while True:
            # Keep the yield outside the with block. If the application stops iterating, asyncio may cancel this
            # generator at the yield, and that cancellation must not count as a failed read.
            with self._call.reading_body():
                chunk = await anext(chunks, None)
            if chunk is None:
                return
            yield chunk

    def close(self) -> None:
        self._stream.close()

    async def aclose(self) -> None:
        await self._stream.aclose()


@functools.cache
def _watched_class(original: type) -> Any:
    """Return a _WatchedStream subclass with the original's base classes, to pass httpx's type checks."""
    bases = [base for base in original.__mro__ if base.__name__ in ("SyncByteStream", "AsyncByteStream")]
    return type(_WatchedStream.__name__, (_WatchedStream, *bases), {})


def _watch_body(response: Any, call: OutgoingCall) -> Any:
    if not response.is_closed:
        response.stream = _watched_class(response.stream.__class__)(response.stream, call)
    return response


class _Transport:
    """Wraps an httpx transport, and routes its requests through OutgoingCall during a transaction."""

    def __init__(self, client: Any, transport: Any) -> None:
        self._client = client
        self._transport = transport

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)

    def handle_request(self, request: Any) -> Any:
        if not in_transaction():
            return self._transport.handle_request(_without_header(request))

        def transmit(transmission: Transmission) -> Answer[Any]:
            sent = self._build(request, transmission)
            response = self._transport.handle_request(sent)
            receipts = response.headers.get(RECEIPTS_HEADER)
            return Answer(response, response.status_code, receipts, response.read, response.close)

        call = _current_call()

        # With holds, the request may have to be resent to another replica, so load a streamed body into memory.
        if call.holding:
            request.read()
        response = call.send(
            request.method,
            str(request.url),
            request.headers,
            transmit,
            repeatable=_has_content(request),
            is_connect_error=_is_connect_error,
        )
        return _watch_body(response, call)

    async def handle_async_request(self, request: Any) -> Any:
        if not in_transaction():
            return await self._transport.handle_async_request(_without_header(request))

        async def transmit(transmission: Transmission) -> Answer[Any]:
            sent = self._build(request, transmission)
            response = await self._transport.handle_async_request(sent)
            receipts = response.headers.get(RECEIPTS_HEADER)
            return Answer(response, response.status_code, receipts, response.aread, response.aclose)

        call = _current_call()
        if call.holding:
            await request.aread()
        response = await call.asend(
            request.method,
            str(request.url),
            request.headers,
            transmit,
            repeatable=_has_content(request),
            is_connect_error=_is_connect_error,
        )
        return _watch_body(response, call)

    def _build(self, request: Any, transmission: Transmission) -> Any:
        """Build the request to send. Leave the original unchanged, as the application may reuse it outside the run."""
        # Start with an empty OPTIONS request, which is what ends a hold. For an ordinary call, turn it into a copy of
        # the application's request by overwriting its attributes.
        sent = type(request)("OPTIONS", request.url)
        if not transmission.ends_hold:
            vars(sent).clear()
            vars(sent).update(vars(request), headers=request.headers.copy())  # copy.copy would drop the body
        sent.headers.update(transmission.headers)
        # The request that ends a hold may be sent after a `with httpx.Client()` block has ended. The closed client's
        # pool would leak the new connection, so disable keep-alive.
        if self._client.is_closed:
            sent.headers["Connection"] = "close"

        # Cap each of the connect, read, write and pool timeouts at the time that the library allows.
        limit = transmission.timeout
        timeouts = request.extensions.get("timeout", {})
        limited = {step: limit if seconds is None else min(seconds, limit) for step, seconds in timeouts.items()}
        sent.extensions = {**request.extensions, "timeout": limited}
        return sent
