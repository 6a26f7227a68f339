"""Calls the service at the URL in its argument through each client: in a transaction that rolls back, and in one that commits."""

import contextlib
import sys

import concordat
import concordat.httpx
from payments_client import Client
from payments_client.api.default import charge

url, token = sys.argv[1], "Bearer token"

FROM_THE_GUIDE


class OnPurposeError(Exception):
    pass


for generated in api, authorized:

    def call():
        assert charge.sync_detailed(client=generated).status_code == 200

    def call_and_fail():
        call()
        raise OnPurposeError

    with contextlib.suppress(OnPurposeError):
        concordat.default_client().run(call_and_fail)

    concordat.default_client().run(call)
