"""requests."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, TypeVar

import requests
from requests.adapters import BaseAdapter

from . import in_transaction
from .adapters import RECEIPTS_HEADER, TRANSACTION_HEADER, OutgoingCall

__all__ = ["wrap"]

SessionT = TypeVar("SessionT", bound=requests.Session)


def wrap(session: SessionT) -> SessionT:
    """Make a session's calls during a run a part of it, and return the session. Its adapters stay, also later ones.

    A call then waits at most until the run's timeout, and raises MissingReceiptError if its service takes no part.
    """
    get_adapter, send = session.get_adapter, session.send

    def get_joining_adapter(url: str) -> Any:
        adapter = get_adapter(url)
        return _Adapter(adapter) if in_transaction() and not isinstance(adapter, _Adapter) else adapter

    def send_without_copied_header(request: requests.PreparedRequest, **options: Any) -> requests.Response:
        # In local work, the service would prepare what nobody commits. In a run, the adapter adds a new header.
        request.headers.pop(TRANSACTION_HEADER, None)
        return send(request, **options)

    vars(session).update(get_adapter=get_joining_adapter, send=send_without_copied_header)
    return session


class _Adapter:
    def __init__(self, adapter: BaseAdapter) -> None:
        self._adapter = adapter

    def __getattr__(self, name: str) -> Any:
        return getattr(self._adapter, name)

    def send(self, request: requests.PreparedRequest, timeout: Any = None, **options: Any) -> requests.Response:
        with OutgoingCall(str(request.url)) as call:
            left = call.timeout
            if timeout is None or isinstance(timeout, int | float | tuple):
                pair = timeout if isinstance(timeout, tuple) else (timeout, timeout)
                timeout = tuple(min(left if t is None else t, left) for t in pair)

            sent = request.copy()  # the application may send the request again outside the run
            sent.headers.update(call.headers)
            response = self._adapter.send(sent, timeout=timeout, **options)
            response.request = request
            if call.receive(response.status_code, response.headers.get(RECEIPTS_HEADER)):
                return response

        body = b""
        with response, suppress(requests.RequestException):  # the body only explains the error
            body = b"" if response.ok else response.content
        raise call.error(body)
