"""An adapter for the client of aiohttp 3.12 or newer. Copy it, and write:

session = aiohttp.ClientSession(middlewares=[join_transaction])

Put it last, so that it sees each retry of another middleware. A request with its own ``middlewares`` needs it too.
"""

from aiohttp import ClientHandlerType, ClientRequest, ClientResponse

import concordat
from concordat.adapters import RECEIPTS_HEADER, TRANSACTION_HEADER, OutgoingCall


async def join_transaction(request: ClientRequest, handler: ClientHandlerType) -> ClientResponse:
    if not concordat.in_transaction():
        request.headers.popall(TRANSACTION_HEADER, None)  # a copied one would prepare work that nobody commits
        return await handler(request)

    # aiohttp calls this again for each redirect, whose response may have receipts too.
    with OutgoingCall(str(request.url)) as call:
        request.headers.update(call.headers)
        response = await handler(request)
        if call.receive(response.status, ",".join(response.headers.getall(RECEIPTS_HEADER, []))):
            return response

    async with response:
        raise call.error(b"" if response.ok else await response.read())
