"""The log of requests that lack a required transaction."""

import time

import pytest

from concordat.adapters import Service


def test_the_log_is_bounded(caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    service = Service(incoming="require")
    for minute in (1, 2):
        monkeypatch.setattr(time, "monotonic", lambda minute=minute: 60.0 * minute)
        for i in range(100):
            service.begin("POST", f"/orders/{i // 2}\n" + "x" * 10000, None)

        assert len(caplog.messages) == 10 * minute
        assert sum("POST /orders/0" in line for line in caplog.messages) == minute
        assert all("\n" not in line and len(line) < 1000 for line in caplog.messages)
