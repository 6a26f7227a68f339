"""The library's logger, and the code that the guide shows under "Logging"."""

import logging
import subprocess
import sys
from pathlib import Path

import pytest
from support import handle

import concordat
import concordat.testing

GUIDE = Path(__file__).parents[3] / "docs/guides/python.md"


@pytest.mark.parametrize("is_configured", [False, True])
def test_log_lines_have_the_id(
    is_configured: bool, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    own_handlers = [logging.StreamHandler()] if is_configured else []
    monkeypatch.setattr(logging.root, "handlers", list(own_handlers))
    exec(GUIDE.read_text().split("## Logging")[1].split("```")[1].removeprefix("python"), dict(globals()))
    log = logging.getLogger("shop").warning

    with concordat.testing.enable():
        concordat.Client().run(lambda: log("caller"), id="order-7")
    log("outside")
    assert capsys.readouterr().err.splitlines() == ["WARNING [order-7] caller", "WARNING [-] outside"]

    handle(lambda: log("service"))
    assert "WARNING [id] service" in capsys.readouterr().err
    assert set(own_handlers) <= set(logging.root.handlers)


@pytest.mark.parametrize(
    ("configuration", "is_logged"),
    [
        ("logging.config.dictConfig({'version': 1})", True),  # disables existing loggers, as Alembic's fileConfig does
        ("logging.config.dictConfig({'version': 1, 'loggers': {'concordat': {'level': 'ERROR'}}})", False),
        ("logging.getLogger('concordat').disabled = True", False),
    ],
)
def test_only_a_deliberate_configuration_hides_warnings(configuration: str, is_logged: bool) -> None:
    program = f"""
import logging.config, sys
sys.path[:] = {sys.path!r}
import concordat.adapters, concordat.sqlalchemy, concordat.wsgi
service = concordat.adapters.Service(incoming="require")
{configuration}
service.begin("POST", "/orders", None)
"""
    log = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stderr
    assert ("POST /orders" in log) == is_logged
