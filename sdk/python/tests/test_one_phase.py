"""Tests of events during a one-phase commit (L16), which the black-box suite in test/sdk cannot time precisely."""

import asyncio
import threading
from collections.abc import Callable
from typing import Any

import pytest
from test_postgres import WRITE, Server, ServerError

import concordat
import concordat.testing
from concordat._internal.adapters.dbapi import Connection
from concordat._internal.cluster.client import Cluster
from concordat._internal.cluster.nodes import Json
from concordat._internal.request.context import require_request
from concordat._internal.runtime import _tasks


class Shop(Server):
    """A fake database, a transaction function that writes to it, and a client whose cluster calls are recorded."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        super().__init__()
        self.during: dict[str, Callable[[], object]] = {}  # an action to run during each statement
        self.callbacks: list[str] = []
        self.cluster_calls: list[str] = []
        self.client = concordat.Client(["http://node"])

        async def admit(*arguments: object, **options: object) -> Any:
            return type("Status", (), {"body": {"index": "1"}})

        def recorder(name: str) -> Any:
            async def call(*arguments: object) -> Json:
                self.cluster_calls.append(name)
                return {}

            return call

        monkeypatch.setattr(Cluster, "admit", admit)
        for name in ("submit", "release", "report"):
            monkeypatch.setattr(Cluster, name, recorder(name))

    def execute(self, sql: str, parameters: object = None) -> None:
        super().execute(sql)
        self.during.get(sql, int)()

    def fail(self, sql: str, error: BaseException) -> None:
        def raise_error() -> None:
            raise error

        self.during[sql] = raise_error

    def work(self) -> None:
        request = self.request = require_request("the test")
        Connection(request, request.join(self, self.lease), autocommit=True).execute(WRITE)
        concordat.after_commit(lambda: self.callbacks.append("commit"))
        concordat.after_rollback(lambda: self.callbacks.append("rollback"))

    def transact(self) -> concordat.Result[None]:
        return self.client.run(self.work, one_phase_commit=True)


@pytest.fixture
def shop(monkeypatch: pytest.MonkeyPatch) -> Shop:
    return Shop(monkeypatch)


def test_the_decorator_has_the_option(shop: Shop) -> None:
    concordat.transaction(client=shop.client, one_phase_commit=True)(shop.work)()
    assert shop.sent[-2:] == ["CALL concordat.allow_one_phase_commit()", "COMMIT"]


@concordat.testing.enable()
def test_test_mode_ignores_the_option(shop: Shop) -> None:
    assert not shop.transact().one_phase
    assert shop.callbacks == ["commit"]


def test_a_timeout_during_the_commit_does_not_fail_the_run(shop: Shop) -> None:
    shop.during["COMMIT"] = lambda: shop.request.state.fail(shop.request.state.timeout)
    assert shop.transact().one_phase
    assert (shop.callbacks, shop.cluster_calls) == (["commit"], [])


def test_a_refused_commit_is_a_rollback(shop: Shop) -> None:
    shop.fail("COMMIT", ServerError("23505"))
    with pytest.raises(concordat.RollbackOnlyError):
        shop.transact()
    assert (shop.callbacks, shop.cluster_calls) == (["rollback"], ["release", "report"])


@pytest.mark.parametrize(
    ("error", "rollback_fails"),
    [(TimeoutError(), False), (Exception(30), False), (ServerError("57P01"), False), (ServerError("40001"), True)],
)
def test_only_the_servers_error_and_a_rollback_prove_a_rollback(
    shop: Shop, error: Exception, rollback_fails: bool
) -> None:
    shop.fail("COMMIT", error)
    if rollback_fails:
        shop.fail("ROLLBACK", ConnectionResetError())

    with pytest.raises(concordat.UnknownOutcomeError) as raised:
        shop.transact()
    assert (raised.value.reason, raised.value.__cause__) == ("ONE_PHASE", error)
    assert (shop.callbacks, shop.cluster_calls, shop.sent.count(WRITE)) == ([], [], 1)


def test_an_interrupt_during_the_commit_is_not_reported_as_a_rollback(shop: Shop) -> None:
    threads = set(threading.enumerate())
    shop.fail("COMMIT", KeyboardInterrupt())
    with pytest.raises(KeyboardInterrupt) as raised:
        shop.transact()
    assert isinstance(raised.value.__cause__, concordat.UnknownOutcomeError)
    assert raised.value.__cause__.reason == "ONE_PHASE"

    for thread in set(threading.enumerate()) - threads:  # a report would be sent from a new thread
        if not thread.daemon:
            thread.join()
    assert (shop.callbacks, shop.cluster_calls) == ([], [])


@pytest.mark.parametrize("is_under_way", [False, True])
def test_a_cancellation_rolls_back_only_before_the_commit(shop: Shop, is_under_way: bool) -> None:
    async def main() -> None:
        loop, has_ended = asyncio.get_running_loop(), threading.Event()

        def cancel() -> None:
            # The branch's final step runs on a worker thread.
            if threading.current_thread() is not threading.main_thread():
                loop.call_soon_threadsafe(task.cancel)
                has_ended.wait()

        async def work() -> None:
            shop.work()
            if is_under_way:
                shop.during["COMMIT"] = cancel
            else:
                shop.request.state.before_vote.append(cancel)

        task = asyncio.create_task(shop.client.arun(work, one_phase_commit=True))
        await asyncio.wait([task])
        has_ended.set()
        await asyncio.gather(*(each for each in _tasks if each.get_loop() is loop))
        assert task.cancelled()

    asyncio.run(main())
    assert ("COMMIT" in shop.sent) == is_under_way
    assert (shop.callbacks, shop.cluster_calls) == ((["commit"], []) if is_under_way else (["rollback"], ["report"]))
