"""Tests of the HTTP client adapters."""

import ast
import asyncio
import io
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import aiohttp
import httpx
import httpx2
import pytest
import requests
import urllib3
from aiohttp import test_utils, web
from aiohttp_client import calls, join_transaction
from support import answer, handle, receipts, signed

import concordat.adapters
import concordat.httpx
import concordat.requests

RECEIPT = "shop=id:Run45678:qualifier"


@pytest.mark.parametrize("package", [httpx, httpx2])
def test_httpx_keeps_its_mounts_and_leaves_the_request_unchanged(package: Any) -> None:
    sent = []

    def service(request: Any) -> Any:
        sent.append((request.headers.get_list("Concordat-Transaction"), request.extensions["timeout"]))
        header = request.headers.get("Concordat-Transaction")
        return package.Response(200, headers=header and answer(request.method, header, "none"))

    client = package.Client(
        mounts={"http://other": package.MockTransport(service)}, timeout=package.Timeout(None, connect=1)
    )
    client = concordat.httpx.wrap(concordat.httpx.wrap(client))
    request = client.build_request("GET", "http://other")
    assert handle(lambda: client.send(request)).status_code == 200
    client.send(request)
    (inside, limited), (outside, unlimited) = sent
    assert (len(inside), limited["connect"]) == (1, 1)
    assert limited["read"] <= 60
    assert (outside, unlimited["read"]) == ([], None)


@pytest.mark.parametrize("package", [httpx, httpx2])
@pytest.mark.parametrize(
    ("url", "allowed"),
    [
        ("/orders", True),
        ("http://SHOP:80/other", True),
        ("https://shop/orders", True),
        ("http://shop:8080/orders", False),
        ("http://ann:secret@maps/?secret", False),
    ],
)
def test_httpx_signs_only_calls_to_its_base_url(package: Any, url: str, allowed: bool) -> None:
    sent = []

    def service(request: Any) -> Any:
        sent.append("Concordat-Transaction" in request.headers)
        return package.Response(404)

    def choose_replica(request: Any) -> None:
        request.url = request.url.copy_with(host="replica-1")

    hooks = {"request": [choose_replica]}
    client = package.Client(base_url="http://shop/api", transport=package.MockTransport(service), event_hooks=hooks)
    concordat.httpx.wrap(client)

    def call() -> None:
        with concordat.outside():
            client.get(url)
        with suppress(concordat.Error):
            client.get(url)

    response = handle(call)
    assert sent == ([False, True] if allowed else [False])
    assert receipts(response) == ("none" if allowed else "failed rollback-only")
    assert "secret" not in response.text


@pytest.mark.parametrize("total", [None, 600])
def test_requests_caps_a_timeout_object_without_modifying_it(total: int | None) -> None:
    adapter = Mock(requests.adapters.HTTPAdapter)
    adapter.send.side_effect = requests.ReadTimeout
    session = concordat.requests.wrap(requests.Session())
    session.mount("http://", adapter)
    timeout: Any = urllib3.Timeout(total=total, connect=1, read=600)

    def call() -> None:
        with pytest.raises(requests.ReadTimeout):
            session.get("http://other", timeout=timeout)

    handle(call)
    sent = adapter.send.call_args.kwargs["timeout"]
    sent.start_connect()
    assert sent.connect_timeout == 1
    assert sent.read_timeout <= 60
    assert timeout.total == total


def test_requests_covers_later_adapters_and_hides_secrets() -> None:
    class Adapter(requests.adapters.HTTPAdapter):
        def send(self, *args: Any, **kwargs: Any) -> requests.Response:
            response = requests.Response()
            response.status_code, response._content_consumed = 200, True
            return response

    session = concordat.requests.wrap(requests.Session())
    session.mount("http://", Adapter())
    response = handle(lambda: session.get("http://user:secret@other/orders?key=secret"))
    assert receipts(response) == "failed missing-receipt"
    assert "http://other/orders responded" in response.text


@pytest.mark.parametrize("package", [httpx, httpx2])
def test_an_async_client_takes_part(package: Any) -> None:
    def service(request: Any) -> Any:
        return package.Response(
            200, headers=answer(request.method, request.headers["Concordat-Transaction"], f"1 {RECEIPT}")
        )

    client = concordat.httpx.wrap(package.AsyncClient(transport=package.MockTransport(service)))
    assert receipts(handle(lambda: asyncio.run(client.post("http://other")))) == f"1 {RECEIPT}"


def test_another_kind_of_client_is_refused() -> None:
    with pytest.raises(TypeError, match="httpx2"):
        concordat.httpx.wrap(requests.Session())


@pytest.mark.parametrize(
    ("path", "reported", "text"),
    [
        ("/create", f"1 {RECEIPT}", "done"),
        ("/fail", "failed rollback-only", "sold out"),
        ("/plain", "failed missing-receipt", "/plain"),
    ],
)
def test_the_example_for_aiohttp(path: str, reported: str, text: str) -> None:
    async def service(request: web.BaseRequest) -> web.Response:
        header = request.headers["Concordat-Transaction"]
        return {
            "/create": web.Response(
                status=303, headers={"Location": "/show", **answer(request.method, header, f"1 {RECEIPT}")}
            ),
            "/show": web.Response(headers=answer(request.method, header, "none")),
            "/fail": web.Response(
                status=500, text="sold out", headers=answer(request.method, header, "failed rollback-only")
            ),
            "/plain": web.Response(),
        }[request.path]

    async def call() -> None:
        async with (
            test_utils.RawTestServer(service) as server,
            aiohttp.ClientSession(middlewares=[join_transaction], trace_configs=[calls]) as session,
            session.post(server.make_url(path)),
        ):
            pass

    response = handle(lambda: asyncio.run(call()))
    assert receipts(response) == reported
    assert text in response.text


@pytest.mark.parametrize("kind", ["httpx", "httpx2", "async httpx", "async httpx2", "requests", "aiohttp"])
@pytest.mark.parametrize("chunked", [False, True])
@pytest.mark.parametrize(
    ("work", "reads_all", "reported"),
    [(f"1 {RECEIPT}", True, "failed rollback-only"), (f"1 {RECEIPT}", False, f"1 {RECEIPT}"), ("none", True, "none")],
)
def test_a_streamed_body_that_breaks_off_fails_the_run_if_the_application_has_seen_a_write_fail(
    kind: str, chunked: bool, work: str, reads_all: bool, reported: str
) -> None:
    package: Any = httpx2 if kind.endswith("2") else httpx
    read_errors = package.TransportError, requests.RequestException, aiohttp.ClientPayloadError

    async def service(request: web.BaseRequest) -> web.StreamResponse:
        response = web.StreamResponse(headers=answer(request.method, request.headers["Concordat-Transaction"], work))
        response.content_length = None if chunked else 100
        await response.prepare(request)
        await response.write(b"half")
        if reads_all and request.transport:
            request.transport.close()
        return response

    def blocking(url: str) -> None:
        read = list if reads_all else next
        if kind == "requests":
            with concordat.requests.wrap(requests.Session()) as session, session.post(url, stream=True) as response:
                read(response.iter_content())
        else:
            with concordat.httpx.wrap(package.Client(verify=False)) as client, client.stream("POST", url) as stream:
                read(stream.iter_bytes())

    async def asynchronous(url: str) -> None:
        if kind == "aiohttp":
            session = aiohttp.ClientSession(middlewares=[join_transaction], trace_configs=[calls])
            async with session, session.post(url) as response:
                await (response.read() if reads_all else anext(response.content.iter_any()))
        else:
            client = concordat.httpx.wrap(package.AsyncClient(verify=False))
            async with client, client.stream("POST", url) as stream:
                await (stream.aread() if reads_all else anext(stream.aiter_bytes()))

    async def call() -> None:
        async with test_utils.RawTestServer(service) as server:
            url = str(server.make_url("/"))
            with pytest.raises(read_errors) if reads_all else nullcontext():
                await (asynchronous(url) if kind.startswith(("async", "aio")) else asyncio.to_thread(blocking, url))

    assert receipts(handle(lambda: asyncio.run(call()))) == reported


def redirecting_client(kind: str, location: str, seen: list[str]) -> Any:
    """Return a client for a service whose POST writes and redirects. A GET responds with the status in its path."""

    def service(request: Any) -> tuple[int, dict[str, str]]:
        seen.append(str(request.url))
        header = request.headers["Concordat-Transaction"]
        if request.method == "POST":
            return 303, {"Location": location, **answer(request.method, header, f"1 {RECEIPT}")}
        if location == "/lost":
            raise EOFError
        return int(location[-3:]), answer(request.method, header, "none")

    def for_httpx(request: httpx.Request) -> httpx.Response:
        status, headers = service(request)
        return httpx.Response(status, headers=headers)

    def for_requests(request: Any, **options: Any) -> requests.Response:
        response = requests.Response()
        response.status_code, headers = service(request)
        response.headers.update(headers)
        response.url, response.raw = request.url, io.BytesIO()
        return response

    if kind == "httpx":
        return concordat.httpx.wrap(httpx.Client(transport=httpx.MockTransport(for_httpx), follow_redirects=True))
    session = requests.Session()
    for scheme in "http://", "https://":
        session.mount(scheme, Mock(send=for_requests))
    return concordat.requests.wrap(session)


@pytest.mark.parametrize("kind", ["httpx", "requests"])
@pytest.mark.parametrize(
    ("location", "reported", "sent"),
    [
        ("/200", f"1 {RECEIPT}", 2),
        ("/404", "none", 2),
        ("/lost", "none", 2),
        ("https://shop/200", f"1 {RECEIPT}", 2),
        ("http://stranger/200", "failed rollback-only", 1),
        ("http://shop:81/200", "failed rollback-only", 1),
    ],
)
def test_a_write_before_a_redirect_counts_only_if_the_call_succeeds_at_its_origin(
    kind: str, location: str, reported: str, sent: int
) -> None:
    seen: list[str] = []

    def call() -> None:
        with suppress(EOFError):
            redirecting_client(kind, location, seen).post("http://shop/")

    assert (receipts(handle(call)), len(seen)) == (reported, sent)


@pytest.mark.parametrize("module", ["asgi", "starlette", "wsgi", "django/middleware", "httpx", "requests"])
def test_the_http_adapters_use_only_the_public_interface(module: str) -> None:
    source = (Path(concordat.__file__).parent / "_internal" / "adapters" / f"{module}.py").read_text()
    leaves_adapters = module.count("/") + 2  # the leading dots of a relative import that leaves ``adapters``
    imports = [node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.ImportFrom)]
    names = {alias.name for node in imports if node.level >= leaves_adapters for alias in node.names}
    assert names
    assert names <= {*concordat.__all__, *concordat.adapters.__all__}


def test_outside_work_does_not_send_a_copied_header() -> None:
    transport = Mock()
    transport.send.side_effect = transport.handle_request.side_effect = EOFError
    session = concordat.requests.wrap(requests.Session())
    session.mount("http://", transport)

    for client in session, concordat.httpx.wrap(httpx.Client(transport=transport)):
        with concordat.outside(), pytest.raises(EOFError):
            client.post("http://other", headers=signed())
        assert "Concordat-Transaction" not in transport.method_calls[-1].args[0].headers
