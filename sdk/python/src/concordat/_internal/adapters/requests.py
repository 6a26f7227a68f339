"""The adapter for the ``requests`` HTTP client.

In a transaction, a wrapped session passes every request to OutgoingCall, which adds the transaction header and collects
the service's receipts from the response. A service may keep its database transaction open between calls (a *hold*).
Later requests may then have to be resent until they reach the replica that has the hold, so their bodies are buffered.
To end a hold, the library sends an OPTIONS request through the transport adapter that made the original call.
"""

import functools
from collections.abc import Callable, Iterable, Iterator
from contextlib import nullcontext
from typing import Any

import requests
from requests.adapters import BaseAdapter
from urllib3 import Timeout
from urllib3.exceptions import ConnectTimeoutError, NewConnectionError

from ..hold.exchange import Answer, Transmission
from ..request.call import OutgoingCall, register_client
from ..request.context import in_transaction
from ..request.handover import check_handover
from ..wire.destinations import Destinations
from ..wire.signing import RECEIPTS_HEADER, TRANSACTION_HEADER
from .overrides import overridden, override


def wrap[SessionT: requests.Session](session: SessionT, *, destinations: Iterable[str] = ()) -> SessionT:
    """Make a session propagate the active transaction, and return the same session.

    The session's transport adapters keep working, including any that are mounted later. In a transaction, a call's
    timeouts are capped at the run's remaining time, and calling a service that does not participate raises
    MissingReceiptError. Copies that the modules ``copy`` and ``pickle`` make are wrapped too.

    A transaction can call only the ``destinations``, and hosts that cannot be public, such as 10.0.0.7, payments or
    payments.shop.svc.

    Args:
        session: The session to wrap. Wrapping it again adds to its destinations.
        destinations: Further hosts that a transaction may call, each as a host, ``HOST:PORT``, ``*.DOMAIN`` or a URL.
            Name only your own services, because they receive the transaction's signed header.

    Raises:
        ValueError: A destination is malformed.
    """
    named = Destinations([*Destinations(destinations), *vars(session).get("_concordat_destinations", ())])
    register_client()
    get_adapter = overridden(session, "get_adapter")
    send: Callable[..., requests.Response] = overridden(session, "send")

    def get_joining_adapter(url: str) -> Any:
        adapter = get_adapter(url)
        joins = in_transaction() and not isinstance(adapter, _Adapter)
        return _Adapter(adapter, vars(session)["_concordat_destinations"]) if joins else adapter

    def send_without_copied_header(request: requests.PreparedRequest, **options: Any) -> requests.Response:
        check_handover()

        # Remove any transaction header copied from an incoming request. Outside a run, it would make the called service
        # prepare work that is never committed. Inside a run, the adapter adds a fresh one.
        request.headers.pop(TRANSACTION_HEADER, None)

        # The requests package follows a redirect by calling this method again, with allow_redirects=False. That nested
        # request is part of the call in progress, so it must not start a new OutgoingCall.
        outer = OutgoingCall.current()
        follows_redirect = outer and outer.redirected and options.get("allow_redirects") is False
        begins_call = in_transaction() and not follows_redirect
        with OutgoingCall(vars(session)["_concordat_destinations"]) if begins_call else nullcontext():
            return send(request, **options)

    override(
        session,
        functools.partial(wrap, destinations=named),
        get_adapter=get_joining_adapter,
        send=send_without_copied_header,
        _concordat_destinations=named,
    )
    return session


class _Adapter:
    """Wraps a transport adapter, and routes its requests through OutgoingCall."""

    _adapter: BaseAdapter
    _destinations: Destinations

    def __init__(self, adapter: BaseAdapter, destinations: Destinations) -> None:
        vars(self).update(_adapter=adapter, _destinations=destinations)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._adapter, name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._adapter, name, value)

    def send(self, request: requests.PreparedRequest, *args: Any, **options: Any) -> requests.Response:
        call = OutgoingCall.current()
        if not call:  # the application uses the adapter directly
            with OutgoingCall(self._destinations):
                return self.send(request, *args, **options)

        options.update(zip(("stream", "timeout", "verify", "cert", "proxies"), args, strict=False))
        timeout = options.pop("timeout", None)
        template = _with_body_in_memory(request) if call.holding else request

        def transmit(transmission: Transmission) -> Answer[requests.Response]:
            sent = template.copy()  # the application may send its request again outside the run
            if transmission.ends_hold:
                sent.method, sent.body = "OPTIONS", None
                sent.headers.clear()
            sent.headers.update(transmission.headers)

            response = self._adapter.send(sent, timeout=_limit(timeout, transmission.timeout), **options)
            vars(response).update(request=request, connection=self)  # digest authentication uses these to resend
            receipts = response.headers.get(RECEIPTS_HEADER)
            return Answer(response, response.status_code, receipts, lambda: response.content, response.close)

        headers: Any = request.headers
        response = call.send(
            str(request.method),
            str(request.url),
            headers,
            transmit,
            repeatable=_is_in_memory(template.body),
            is_connect_error=_is_connect_error,
        )
        if options.get("stream"):
            _watch_body(response.raw, call)
        return response


def _watch_body(raw: Any, call: OutgoingCall) -> None:
    """Notify the call if reading a streamed body fails. ``raw`` is a urllib3 response or any file-like object.

    After a read error, the application believes that the call failed, so the service's writes must not commit.
    """
    for name in "read", "read1":
        if hasattr(raw, name):
            setattr(raw, name, call.reading_body()(getattr(raw, name)))

    if read_chunked := getattr(raw, "read_chunked", None):

        def chunks(*args: Any, **options: Any) -> Iterator[bytes]:
            with call.reading_body():
                yield from read_chunked(*args, **options)

        raw.read_chunked = chunks


def _is_connect_error(error: Exception) -> bool:
    """Return whether no connection was established, so that the request is safe to resend.

    The requests package raises ConnectionError both when it cannot connect and when an established connection breaks.
    Only the underlying urllib3 error distinguishes the two cases.
    """
    reason = getattr(error.args[0], "reason", None) if error.args else None
    return isinstance(reason, NewConnectionError | ConnectTimeoutError)


def _is_in_memory(body: object) -> bool:
    return body is None or isinstance(body, str | bytes | bytearray | memoryview)


def _with_body_in_memory(request: requests.PreparedRequest) -> requests.PreparedRequest:
    body: Any = request.body
    if _is_in_memory(body):
        return request

    parts = [body.read()] if hasattr(body, "read") else body
    buffered = request.copy()
    buffered.body = content = b"".join(part.encode() if isinstance(part, str) else part for part in parts)
    buffered.headers.pop("Transfer-Encoding", None)
    buffered.headers["Content-Length"] = str(len(content))
    return buffered


def _limit(timeout: Any, limit: float) -> Any:
    """Cap the application's connect and read timeouts at ``limit`` seconds."""
    if isinstance(timeout, Timeout):
        capped = timeout.clone()
        capped.total = min(timeout.total, limit) if isinstance(timeout.total, int | float) else limit
        return capped

    pair = timeout if isinstance(timeout, tuple) else (timeout, timeout)
    return tuple(limit if seconds is None else min(seconds, limit) for seconds in pair)
