"""Printing the library's objects, its errors or a request reveals no secret."""

import contextvars
import subprocess
import traceback
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest
from support import KEY, receipts, signed, wsgi_client

import concordat
import concordat.asgi
import concordat.wsgi

TOKEN = "the-token"
NODES = ["https://127.0.0.1:1"]


def printed(value: Any, seen: dict[int, object]) -> str:
    """Return the text of a value and of everything in it, as a debugger or an error tracker shows them."""
    if id(value) in seen:
        return ""
    seen[id(value)] = value

    parts: Iterable[object] = ()
    if isinstance(value, dict | contextvars.Context):
        parts = list(value.values())
    elif isinstance(value, list | tuple | set):
        parts = list(value)
    elif type(value).__module__.startswith("concordat"):
        slots = [name for cls in type(value).__mro__ for name in getattr(cls, "__slots__", ())]
        parts = [getattr(value, "__dict__", None), *(getattr(value, name, None) for name in slots)]
    return repr(value) + "".join(printed(part, seen) for part in parts)


def test_a_service_and_its_requests_show_no_key() -> None:
    def app(environ: dict[str, Any], start: Any) -> list[bytes]:
        start("200 OK", [])
        return [printed([environ, start, contextvars.copy_context()], {}).encode()]

    response = wsgi_client(app, signing_keys=[KEY]).get("/", headers=signed())
    assert receipts(response) == "none"
    assert KEY not in response.text

    for middleware in (concordat.wsgi.Middleware, concordat.asgi.Middleware):
        assert KEY not in printed(middleware(app, incoming="accept", signing_keys=[KEY]), {})  # type: ignore[arg-type]


def test_a_client_and_its_errors_show_no_secret(tmp_path: Path) -> None:
    command = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=client -keyout client.pem -out client.pem"
    subprocess.run(command.split(), cwd=tmp_path, check=True, capture_output=True)
    credentials = tmp_path / "client.pem"
    private_key = credentials.read_text().partition("BEGIN PRIVATE KEY-----")[2].split()[0]

    client = concordat.Client(NODES, credentials=credentials, token=TOKEN, signing_keys=[KEY])
    with pytest.raises(concordat.Error) as raised:
        client.get("id", deadline=0.1)

    text = printed([client, raised.value], {}) + "".join(traceback.format_exception(raised.value))
    for frame, _ in list(traceback.walk_tb(raised.tb))[1:]:  # without this test's own variables
        text += printed(dict(frame.f_locals), {})
    assert not [secret for secret in (KEY, TOKEN, private_key) if secret in text]


@pytest.mark.parametrize(
    "options",
    [
        {"nodes": NODES, "token": f"{TOKEN}\n{TOKEN}"},
        {"nodes": ["http://127.0.0.1:1"], "token": TOKEN},
        {"nodes": NODES, "signing_keys": [f"{KEY}\n{KEY}"]},
    ],
)
def test_a_rejected_secret_is_not_shown(options: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match=r"token|key") as raised:
        concordat.Client(**options)
    text = "".join(traceback.format_exception(raised.value))
    assert KEY not in text
    assert TOKEN not in text
