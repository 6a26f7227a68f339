"""The log of requests that lack a required transaction, or whose transaction is refused."""

import time

import pytest
from support import KEY

from concordat.adapters import Arrival, Service


def test_the_log_is_bounded(caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    service = Service(incoming="require")
    for minute in (1, 2):
        monkeypatch.setattr(time, "monotonic", lambda minute=minute: 60.0 * minute)
        for i in range(100):
            service.begin("POST", f"/orders/{i // 2}\n" + "x" * 10000, None)

        assert len(caplog.messages) == 10 * minute
        assert sum("POST /orders/0" in line for line in caplog.messages) == minute
        assert all("\n" not in line and len(line) < 1000 for line in caplog.messages)


def test_refusals_are_logged_within_bounds(caplog: pytest.LogCaptureFixture) -> None:
    service = Service(incoming="accept", signing_keys=[KEY])
    for id in ["a", "a", "<b>", *"cdefghijkl"]:
        service.begin("GET", "/", Arrival({"concordat-transaction": f"{id}:12345678"}))

    assert [line.endswith("[invalid-header]") for line in caplog.messages] == 10 * [True]
    assert caplog.text.count("transaction a is refused") == 1
    assert "<b>" not in caplog.text
