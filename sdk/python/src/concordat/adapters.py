"""The interface with which to connect another web framework or HTTP client. This library's own adapters use only this.

It is unstable: any release may change it. Only ``ServiceOptions`` and ``Route``, the options of every middleware, stay.

A framework's middleware calls ``Service.check_key`` and ``Service.check_holding`` when the application starts. For
every request, it calls ``Service.begin``, and then ``hide_header``.

A client's adapter makes an ``OutgoingCall`` for every call while ``concordat.in_transaction()`` is true. Otherwise it
removes a TRANSACTION_HEADER that the application has copied, because that call's work would never commit.
See examples/aiohttp_client.py.
"""

from ._internal.hold.exchange import Answer, Transmission
from ._internal.request.arrival import Arrival, hide_header
from ._internal.request.call import OutgoingCall, register_client
from ._internal.request.incoming import IncomingRequest, add_background_task, must_send, report_exception
from ._internal.request.route import Route, ServiceOptions
from ._internal.request.service import Service
from ._internal.wire.reply import Reply
from ._internal.wire.signing import RECEIPTS_HEADER, TRANSACTION_HEADER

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
