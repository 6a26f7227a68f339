"""Tests of which hosts receive the signed header. Every client has a mock transport, so nothing reaches a network."""

import copy
import io
import json
import pickle
from collections.abc import Generator
from contextlib import suppress
from pathlib import Path
from typing import Any

import httpx
import pytest
import requests
from requests.adapters import BaseAdapter
from support import handle, receipts

import concordat.httpx
import concordat.requests
from concordat.adapters import TRANSACTION_HEADER, Destinations

VECTORS = json.loads((Path(__file__).parents[2] / "testdata/destinations.json").read_text())
URL = "https://ann:secret@api.example.com/?secret"


def allowed(destinations: Destinations, urls: list[str], base_url: str = "") -> list[str]:
    return [url for url in urls if destinations.allow(url, base_url)]


def test_private_hosts() -> None:
    private = VECTORS["private"] + VECTORS["zones"]
    assert allowed(Destinations(), private + VECTORS["other"] + VECTORS["ambiguous"] + VECTORS["named"]) == private


def test_named_hosts() -> None:
    destinations, base = Destinations(VECTORS["destinations"]), VECTORS["base"]
    urls = VECTORS["named"] + VECTORS["private"]
    assert allowed(destinations, urls + VECTORS["unnamed"]) == urls

    urls = VECTORS["named"] + base["allowed"]
    assert allowed(destinations, urls + base["refused"] + VECTORS["unnamed"], base["url"]) == urls


@pytest.mark.parametrize("entry", VECTORS["malformed"])
def test_a_malformed_entry_is_rejected_without_being_printed(entry: str) -> None:
    with pytest.raises(ValueError, match=r"correct entry 2$") as error:
        concordat.requests.wrap(requests.Session(), destinations=["payments", entry])
    assert "secret" not in str(error.value)


def test_a_single_string_is_not_taken_for_a_list_of_letters() -> None:
    with pytest.raises(TypeError, match="list"):
        concordat.httpx.wrap(httpx.Client(), destinations="payments")


class NotFound(httpx.BaseTransport, BaseAdapter):
    """A transport for both packages, which records whether each request was signed."""

    def __init__(self) -> None:
        self.signed: list[bool] = []

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        self.signed.append(TRANSACTION_HEADER in request.headers)
        return httpx.Response(404)

    def send(self, request: Any, *args: Any, **options: Any) -> requests.Response:
        self.signed.append(TRANSACTION_HEADER in request.headers)
        response = requests.Response()
        response.status_code, response.raw = 404, io.BytesIO()
        return response


def new_client(kind: str) -> tuple[Any, Any, NotFound]:
    server = NotFound()
    if kind == "requests":
        session = requests.Session()
        session.trust_env = False
        session.mount("https://", server)
        return concordat.requests.wrap, session, server
    base_url = "http://shop" if kind == "httpx with a base URL" else ""
    return concordat.httpx.wrap, httpx.Client(base_url=base_url, transport=server), server


KINDS = ["httpx", "httpx with a base URL", "requests"]


@pytest.mark.parametrize("kind", KINDS)
def test_a_call_to_another_host_fails_the_run_before_it_is_sent(kind: str) -> None:
    wrap, client, server = new_client(kind)
    wrap(client, destinations=["other.example.com"]).get(URL)

    def call() -> None:
        with concordat.outside():
            client.get(URL)
        with suppress(concordat.Error):
            client.get(URL)

    response = handle(call)
    assert server.signed == [False, False]
    assert receipts(response) == "failed rollback-only"
    assert 'destinations=["api.example.com"]' in response.text
    assert ("[outside-base-url]" if "base" in kind else "[destination-not-listed]") in response.text
    assert "secret" not in response.text


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("lists", [[["api.example.com"]], [[], ["api.example.com"]], [["api.example.com"], []]])
def test_a_named_host_stays_named_after_another_wrap_and_in_a_copy(kind: str, lists: list[list[str]]) -> None:
    wrap, client, server = new_client(kind)
    for destinations in lists:
        wrap(client, destinations=destinations)

    assert receipts(handle(lambda: (client.get(URL), copy.copy(client).get(URL)))) == "none"
    assert server.signed == [True, True]


def test_a_pickled_session_keeps_its_destinations() -> None:
    wrap, session, _ = new_client("requests")
    restored = pickle.loads(pickle.dumps(wrap(session, destinations=["api.example.com"])))
    assert receipts(handle(lambda: restored.get(URL))) == "none"


@pytest.mark.parametrize("kind", KINDS[:2])
def test_the_token_server_of_an_authentication_flow_is_checked_too(kind: str) -> None:
    class FetchesToken(httpx.Auth):
        def auth_flow(self, request: httpx.Request) -> Generator[httpx.Request, httpx.Response]:
            yield httpx.Request("POST", URL)
            yield request

    wrap, client, server = new_client(kind)
    wrap(client)

    def call() -> None:
        with suppress(concordat.Error):
            client.get("http://shop/orders", auth=FetchesToken())

    assert "[destination-not-listed]" in handle(call).text
    assert server.signed == []
