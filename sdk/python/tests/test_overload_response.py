"""Runs the handlers that the guide shows under "Responding to overload"."""

from pathlib import Path
from typing import Any, NoReturn

import django.http
import django.test
import django.urls
import django.utils.deprecation
import fastapi
import fastapi.testclient
import flask

import concordat

GUIDE = Path(__file__).parents[3] / "docs/guides/python.md"


def rejected() -> NoReturn:
    raise concordat.OverloadedError("rejected")


def overload_middleware(get_response: object) -> Any:
    return run_guide()["OverloadMiddleware"](get_response)


urlpatterns = [django.urls.path("", lambda request: rejected())]


def run_guide() -> dict[str, Any]:
    code = GUIDE.read_text().split("## Responding to overload")[1].split("```")[1].removeprefix("python")
    names = {**globals(), "fastapi_app": fastapi.FastAPI(), "flask_app": flask.Flask(__name__)}
    exec(code, names)
    return names


def test_fastapi() -> None:
    app = run_guide()["fastapi_app"]
    app.post("/", response_model=None)(rejected)
    assert fastapi.testclient.TestClient(app).post("/").status_code == 503


def test_flask() -> None:
    app = run_guide()["flask_app"]
    app.post("/")(rejected)
    assert app.test_client().post("/").status_code == 503


def test_django() -> None:
    with django.test.override_settings(ROOT_URLCONF=__name__, MIDDLEWARE=[f"{__name__}.overload_middleware"]):
        assert django.test.Client().post("/").status_code == 503
