"""The interface with which to connect another web framework or HTTP client. This library's own adapters use only this.

A framework's middleware calls ``Service.begin`` for every request, and then ``hide_header``.

A client's adapter makes an ``OutgoingCall`` for every call while ``concordat.in_transaction()`` is true. Otherwise it
removes a TRANSACTION_HEADER that the application has copied, because that call's work would never commit.
See examples/aiohttp_client.py.
"""

from ._calls import OutgoingCall, register_client
from ._delivery import Answer, Transmission
from ._headers import RECEIPTS_HEADER, TRANSACTION_HEADER
from ._incoming import IncomingRequest, add_background_task, must_send, report_exception
from ._servers import Arrival, Reply, hide_header
from ._service import Route, Service, ServiceOptions

__all__ = [
    "RECEIPTS_HEADER",
    "TRANSACTION_HEADER",
    "Answer",
    "Arrival",
    "IncomingRequest",
    "OutgoingCall",
    "Reply",
    "Route",
    "Service",
    "ServiceOptions",
    "Transmission",
    "add_background_task",
    "hide_header",
    "must_send",
    "register_client",
    "report_exception",
]
