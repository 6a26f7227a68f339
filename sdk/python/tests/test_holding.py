"""Tests of holds that are specific to Python's servers and HTTP clients. test/sdk covers the protocol itself.

The tests play the caller of an "orders" service, which uses the library. Its handler calls a fake "stock" service.
"""

import asyncio
import io
import itertools
import os
import socket
import tempfile
import threading
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import aiohttp
import django.test
import fastapi
import httpx
import pytest
import requests
from aiohttp_client import calls, join_transaction
from fastapi.middleware.cors import CORSMiddleware
from support import answer, application, named, receipts, signed, started, wsgi_client

import concordat.asgi
import concordat.httpx
import concordat.requests
import concordat.wsgi
from concordat._internal.hold.relay import _private_directory
from concordat.adapters import Arrival, IncomingRequest, OutgoingCall, Reply, Service

CREDENTIALS = {"Authorization": "secret"}
STOCK_HOLDS = "none;hold=stock@Holder7890123456.Step567890123456"  # no receipt yet, but a ticket
RECEIPT = "shop=id:Run45678:qualifier"


def asking_to_hold() -> dict[str, str]:
    """Return the headers of the first call in a transaction with holds, whose ticket list is present but empty."""
    return signed(tickets={})


def arrival(headers: dict[str, str], threads: int | None = 8) -> Arrival:
    return Arrival({name.lower(): value for name, value in headers.items()}, threads=threads)


def tickets_of(incoming: IncomingRequest) -> dict[str, str]:
    """Return the ticket of each service, from receipts such as "none;hold=orders@A+stock@B"."""
    holds = incoming.receipts.split(";")[1].removeprefix("hold=")
    return dict(hold.split("@") for hold in holds.split("+"))


class Stock(ThreadingHTTPServer):
    """A fake service that is busy on the first call, begins a hold on the second, and prepares when the hold ends."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), StockHandler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.seen: list[tuple[str, str, bytes]] = []  # the method, credentials and body of each request


class StockHandler(BaseHTTPRequestHandler):
    server: Stock

    def do_POST(self) -> None:
        if self.server.seen:
            self.reply(200, STOCK_HOLDS)
        else:
            self.reply(429, "busy")

    def do_OPTIONS(self) -> None:
        self.reply(200, f"1 {RECEIPT};hold=stock@done")

    def reply(self, status: int, reported: str) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.seen.append((self.command, self.headers["Authorization"], body))

        self.send_response_only(status)
        for name, value in answer(self.command, self.headers["Concordat-Transaction"], reported).items():
            self.send_header(name, value)
        self.end_headers()


@pytest.fixture
def stock() -> Iterator[Stock]:
    with Stock() as server:
        threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01}).start()
        yield server
        server.shutdown()


def refuse_every_other_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    """Act as a load balancer with one live and one dead replica."""
    real_connect = socket.socket.connect
    is_dead = itertools.cycle([False, True])
    closed_port = ("127.0.0.1", 2)

    def connect(self: socket.socket, address: Any) -> None:
        real_connect(self, closed_port if next(is_dead) else address)

    monkeypatch.setattr(socket.socket, "connect", connect)


def post_with_requests(url: str) -> None:
    with concordat.requests.wrap(requests.Session()) as session:
        session.trust_env = False
        session.post(url, data=io.BytesIO(b"order"), headers=CREDENTIALS)


def post_with_httpx(url: str) -> None:
    with concordat.httpx.wrap(httpx.Client(trust_env=False)) as client:
        client.post(url, content=io.BytesIO(b"order"), headers=CREDENTIALS)


def post_with_httpx_on_a_loop_that_ends(url: str) -> None:
    async def post() -> None:
        async with concordat.httpx.wrap(httpx.AsyncClient(trust_env=False)) as client:
            await client.post(url, content=b"order", headers=CREDENTIALS)

    asyncio.run(post())


async def check_hold_through_orders(stock: Stock, call_stock: Callable[[], Awaitable[None]]) -> None:
    """Serve one request in orders, with call_stock as its handler. Then end the hold, which must reach stock."""
    orders = Service(incoming="accept", service_name="orders")
    incoming = await orders.abegin("GET", "/", arrival(asking_to_hold()))
    assert isinstance(incoming, IncomingRequest)
    with incoming.context():
        await call_stock()
    assert await incoming.aend(200) is None

    end_of_hold = signed(tickets=tickets_of(incoming), end="prepare")
    reply = await orders.abegin("OPTIONS", "/", arrival(end_of_hold))

    assert isinstance(reply, Reply)
    assert dict(reply.headers)["Concordat-Receipts"].startswith(f"1 {RECEIPT};hold=orders@done+stock@done;")
    assert stock.seen == [
        ("POST", "secret", b"order"),  # stock is busy
        ("POST", "secret", b"order"),  # the client repeats the call
        ("OPTIONS", "secret", b""),  # the end of the hold
    ]


@pytest.fixture(params=["all replicas alive", "a dead replica"])
def balancer(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "a dead replica":
        refuse_every_other_connection(monkeypatch)


@pytest.mark.usefixtures("balancer")
@pytest.mark.parametrize("post", [post_with_requests, post_with_httpx, post_with_httpx_on_a_loop_that_ends])
def test_a_client_repeats_a_streamed_body_and_ends_the_hold_after_it_is_closed(
    post: Callable[[str], None], stock: Stock
) -> None:
    asyncio.run(check_hold_through_orders(stock, lambda: asyncio.to_thread(post, stock.url)))


@pytest.mark.usefixtures("balancer")
def test_aiohttp_repeats_a_streamed_body_and_ends_the_hold_while_its_session_is_open(stock: Stock) -> None:
    async def post(session: aiohttp.ClientSession) -> None:
        response = await session.post(stock.url, data=io.BytesIO(b"order"), headers=CREDENTIALS)
        response.release()

    async def main() -> None:
        async with aiohttp.ClientSession(middlewares=[join_transaction], trace_configs=[calls]) as session:
            await check_hold_through_orders(stock, lambda: post(session))

    asyncio.run(main())


def test_an_exception_that_reaches_the_server_drops_the_holds_of_its_request() -> None:
    sent = []

    def stock(request: httpx.Request) -> httpx.Response:
        sent.append(request.headers["Concordat-Transaction"])
        return httpx.Response(200, headers=answer(request.method, sent[-1], f"{STOCK_HOLDS};read-only"))

    def handler() -> None:
        concordat.httpx.wrap(httpx.Client(transport=httpx.MockTransport(stock))).get("http://stock")
        raise EOFError

    def threaded_server(environ: dict[str, Any], start: Any) -> Any:
        middleware = concordat.wsgi.Middleware(
            application(handler), incoming="accept", service_name="orders", threads=8
        )
        return middleware(environ | {"wsgi.multithread": True}, start)

    with pytest.raises(EOFError):
        httpx.Client(transport=httpx.WSGITransport(threaded_server)).get("http://orders", headers=asking_to_hold())
    assert ";end=drop" in sent[-1]


@pytest.mark.parametrize(("parameter", "fails"), [("", True), (";read-only", False)])
def test_a_write_cannot_commit_if_its_call_fails_in_the_body(parameter: str, fails: bool) -> None:
    def body() -> Iterator[bytes]:
        yield b"{"
        raise httpx.ReadTimeout("the rest is missing")

    def service(request: httpx.Request) -> httpx.Response:
        headers = answer(request.method, request.headers["Concordat-Transaction"], f"{STOCK_HOLDS}{parameter}")
        return httpx.Response(200, headers=headers, content=body())

    orders = Service(incoming="accept", service_name="orders")
    incoming = orders.begin("GET", "/", arrival(asking_to_hold()))
    assert isinstance(incoming, IncomingRequest)
    with incoming.context(), pytest.raises(httpx.ReadTimeout):
        concordat.httpx.wrap(httpx.Client(transport=httpx.MockTransport(service))).post("http://stock")

    incoming.end(200)
    asyncio.run(orders.astop())
    assert incoming.receipts.startswith("failed rollback-only") == fails


def test_an_adapter_that_cannot_repeat_a_request_cannot_hold() -> None:
    incoming = Service(incoming="accept", service_name="orders").begin("GET", "/", arrival(asking_to_hold()))
    assert isinstance(incoming, IncomingRequest)
    with (
        incoming.context(),
        pytest.raises(concordat.RollbackOnlyError, match=named("holds-not-supported")),
        OutgoingCall() as call,
    ):
        call.send("GET", "http://other", {}, lambda transmission: pytest.fail("it is sent"), repeatable=False)
    incoming.end(None)


@pytest.mark.parametrize(
    ("options", "threads", "advice"),
    [({}, 8, "service_name"), ({"service_name": "s"}, None, "threads option"), ({"service_name": "s"}, 1, "--threads")],
)
def test_a_service_that_cannot_hold_names_the_setting(options: Any, threads: int | None, advice: str) -> None:
    reply = Service(incoming="accept", **options).begin("GET", "/", arrival(asking_to_hold(), threads))
    assert isinstance(reply, Reply)
    assert "cannot hold" in reply.body.decode()
    assert advice in reply.body.decode()


def test_an_unknown_server_holds_with_the_option_threads() -> None:
    client = wsgi_client(application(lambda: None), service_name="orders", threads=4)
    assert receipts(client.get("/", headers=asking_to_hold())) == "none"


def test_an_asgi_middleware_that_is_not_the_first_cannot_hold() -> None:
    app = fastapi.FastAPI(title="Order service")
    app.add_middleware(concordat.asgi.Middleware, incoming="accept")
    app.add_middleware(CORSMiddleware)
    client = httpx.AsyncClient(transport=httpx.ASGITransport(app))
    assert "after adding the others" in asyncio.run(client.get("http://service", headers=asking_to_hold())).text


def test_a_django_middleware_that_is_not_the_first_cannot_hold() -> None:
    middleware = ["django.middleware.common.CommonMiddleware", "concordat.django.Middleware"]
    with django.test.override_settings(MIDDLEWARE=middleware):
        response = asyncio.run(started(django.test.AsyncClient()).get("/", headers=asking_to_hold()))
    assert b"top of MIDDLEWARE" in response.content


def test_a_request_that_unknown_code_surrounds_is_not_passed_to_another_worker() -> None:
    """The surrounding code may have stored a tenant in a variable that exists only in this process."""
    environ, app = {"wsgi.multiprocess": True}, application(lambda: None)
    with ThreadPoolExecutor() as server:
        called_by_the_server = server.submit(Arrival.from_wsgi, environ, app).result()
        called_by_unknown_code = server.submit(lambda: Arrival.from_wsgi(environ, app)).result()

    assert called_by_the_server._worker
    assert not called_by_unknown_code._worker


def test_workers_use_no_directory_that_others_can_open(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    os.chmod(_private_directory(), 0o770)
    with pytest.raises(PermissionError, match="accessible to other users"):
        _private_directory()

    # Now the directory is private, but belongs to another user than the one who asks.
    stranger = os.geteuid() + 1
    monkeypatch.setattr(os, "geteuid", lambda: stranger)
    with pytest.raises(PermissionError, match="accessible to other users"):
        _private_directory()


@pytest.mark.parametrize("options", [{"service_name": "a;read-only"}, {"max_holds": -1}, {"threads": 0}])
def test_an_invalid_option_for_holds_is_an_error(options: Any) -> None:
    with pytest.raises(ValueError, match=next(iter(options))):
        Service(incoming="accept", **options)
