"""Runs the code that the guide shows under "Logging"."""

import logging
from pathlib import Path

import pytest
from support import handle

import concordat
import concordat.testing

GUIDE = Path(__file__).parents[3] / "docs/guides/python.md"


def test_log_lines_have_the_id(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logging.root, "handlers", [])
    exec(GUIDE.read_text().split("## Logging")[1].split("```")[1].removeprefix("python"), dict(globals()))
    log = logging.getLogger("shop").warning

    with concordat.testing.enable():
        concordat.Client().run(lambda: log("caller"), id="order-7")
    log("outside")
    assert capsys.readouterr().err.splitlines() == ["WARNING [order-7] caller", "WARNING [-] outside"]

    handle(lambda: log("service"))
    assert "WARNING [id] service" in capsys.readouterr().err
