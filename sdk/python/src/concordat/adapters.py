"""The API for integrating another web framework or HTTP client. The built-in adapters use only this API.

The API is unstable and may change in any release, except for the middleware options ``ServiceOptions`` and ``Route``.

Middleware for a web framework calls ``Service.check_key`` and ``Service.check_holding`` at application startup. For
every request, it calls ``Service.begin`` and then ``hide_header``. A request that joins no transaction runs inside
``Service.ordinary``.

An HTTP client adapter creates an ``OutgoingCall`` for every call made while ``concordat.in_transaction()`` is true.
Outside a transaction, the adapter calls ``check_handover``. It must also remove any TRANSACTION_HEADER that the
application has copied into the request, because the service would prepare work that is never committed. See
examples/aiohttp_client.py.
"""

from ._internal.hold.exchange import Answer, Transmission
from ._internal.request.arrival import Arrival, hide_header
from ._internal.request.call import OutgoingCall, register_client
from ._internal.request.handover import check_handover
from ._internal.request.incoming import IncomingRequest, add_background_task, must_send, report_exception
from ._internal.request.route import Route, ServiceOptions
from ._internal.request.service import Service
from ._internal.wire.destinations import Destinations
from ._internal.wire.reply import Reply
from ._internal.wire.signing import RECEIPTS_HEADER, TRANSACTION_HEADER

__all__ = [
    "RECEIPTS_HEADER",
    "TRANSACTION_HEADER",
    "Answer",
    "Arrival",
    "Destinations",
    "IncomingRequest",
    "OutgoingCall",
    "Reply",
    "Route",
    "Service",
    "ServiceOptions",
    "Transmission",
    "add_background_task",
    "check_handover",
    "hide_header",
    "must_send",
    "register_client",
    "report_exception",
]
