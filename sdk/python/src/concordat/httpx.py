"""httpx and httpx2, sync and async. They have the same interface, so this module imports neither."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import aclosing, closing, contextmanager, suppress
from typing import Any, TypeVar

from . import in_transaction
from .adapters import RECEIPTS_HEADER, TRANSACTION_HEADER, OutgoingCall

__all__ = ["wrap"]

ClientT = TypeVar("ClientT")


def wrap(client: ClientT) -> ClientT:
    """Make the calls of a Client or AsyncClient during a run a part of it, and return the client. Its settings stay.

    A call then waits at most until the run's timeout, and raises MissingReceiptError if its service takes no part.

    Raises:
        TypeError: It is no client of a known version of httpx or httpx2.
    """
    # The public ways do not suffice. Event hooks do not see a call that fails, and a transport that is passed to the
    # constructor silently discards verify, limits and proxies.
    select = getattr(client, "_transport_for_url", None)
    if select is None:
        raise TypeError(f"{type(client)} is not a Client or AsyncClient of httpx 0.x or httpx2 2.x")

    def select_joining(url: object) -> object:
        transport = select(url)
        return transport if isinstance(transport, _Transport) else _Transport(transport)

    vars(client)["_transport_for_url"] = select_joining
    return client


@contextmanager
def _call(request: Any) -> Iterator[OutgoingCall]:
    headers, extensions = request.headers, request.extensions
    with OutgoingCall(str(request.url)) as call:
        left = call.timeout
        timeouts = {step: min(left if t is None else t, left) for step, t in extensions.get("timeout", {}).items()}
        request.headers, request.extensions = headers.copy(), {**extensions, "timeout": timeouts}
        request.headers.update(call.headers)
        try:
            yield call
        finally:  # the application may send the request again outside the run
            request.headers, request.extensions = headers, extensions


def _without_header(request: Any) -> Any:
    """With a header that is copied from the incoming request, the service would prepare work that nobody commits."""
    request.headers.pop(TRANSACTION_HEADER, None)
    return request


class _Transport:
    def __init__(self, transport: Any) -> None:
        self._transport = transport

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)

    def handle_request(self, request: Any) -> Any:
        if not in_transaction():
            return self._transport.handle_request(_without_header(request))

        with _call(request) as call:
            response = self._transport.handle_request(request)
            if call.receive(response.status_code, response.headers.get(RECEIPTS_HEADER)):
                return response

        body = b""
        with closing(response), suppress(Exception):  # the body only explains the error
            body = response.read() if response.is_error else b""
        raise call.error(body)

    async def handle_async_request(self, request: Any) -> Any:
        if not in_transaction():
            return await self._transport.handle_async_request(_without_header(request))

        with _call(request) as call:
            response = await self._transport.handle_async_request(request)
            if call.receive(response.status_code, response.headers.get(RECEIPTS_HEADER)):
                return response

        body = b""
        async with aclosing(response):
            with suppress(Exception):
                body = await response.aread() if response.is_error else b""
        raise call.error(body)
