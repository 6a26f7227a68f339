"""Tests that no exception can hide a commit. test/sdk also cancels at random moments against real databases."""

import asyncio
import contextvars
import inspect
import itertools
import sys
from types import FrameType, SimpleNamespace

import pytest

import concordat
from concordat._internal.cluster.client import Cluster
from concordat._internal.cluster.nodes import Json
from concordat._internal.context import Bound
from concordat._internal.runtime import drive

client = concordat.Client(["http://node"])


class TimeLimitError(Exception):
    pass


@pytest.fixture
def committed(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Replace the cluster with a fake that commits everything, and return the list of committed ids."""
    ids: list[str] = []

    async def admit(*arguments: object, **options: object) -> object:
        return SimpleNamespace(body={"index": "1"})

    async def submit(cluster: Cluster, runtime: object, start: object, body: Json, *arguments: object) -> Json:
        ids.append(body["id"])
        return {"outcome": "COMMIT"}

    async def ignore(*arguments: object) -> Json:
        return {}

    for name, method in {"admit": admit, "submit": submit, "release": ignore, "report": ignore}.items():
        monkeypatch.setattr(Cluster, name, method)
    return ids


def work() -> None:
    concordat.add_payload("kv", 1)


@pytest.mark.parametrize("kind", [TimeLimitError, KeyboardInterrupt])
@pytest.mark.parametrize("form", ["run", "decorator", "submit"])
def test_a_signal_in_any_call_after_the_submit(committed: list[str], kind: type[BaseException], form: str) -> None:
    def interrupt(frame: FrameType, event: str, argument: object) -> None:
        is_generator = frame.f_code.co_flags & inspect.CO_GENERATOR  # a closing generator would swallow the exception
        is_ours = frame.f_globals["__name__"].startswith("concordat")
        if committed and is_ours and not is_generator and next(calls) == moment:
            raise kind

    for moment in itertools.count():  # noqa: B007
        committed.clear()
        calls, tracer = itertools.count(), sys.gettrace()
        sys.settrace(interrupt)
        try:
            if form == "run":
                client.run(work)
            elif form == "decorator":
                concordat.transaction(client=client)(work)()
            else:
                client.submit({"kv": 1})
            break
        except BaseException as error:
            raised = error
        finally:
            sys.settrace(tracer)

        unknown, original = (raised, raised.__cause__) if kind is TimeLimitError else (raised.__cause__, raised)
        assert isinstance(original, kind)
        assert isinstance(unknown, concordat.UnknownOutcomeError)
        assert [unknown.id] == committed
    assert moment > 0


@pytest.mark.parametrize("moment", [("__enter__", "return"), ("__exit__", "call")])
@pytest.mark.parametrize("is_async", [False, True])
def test_a_signal_leaves_no_transaction_behind(committed: list[str], moment: tuple[str, str], is_async: bool) -> None:
    def interrupt(frame: FrameType, event: str, argument: object) -> None:
        if (frame.f_code.co_name, event) == moment and isinstance(frame.f_locals.get("self"), Bound):
            raise TimeLimitError  # this also removes the profiler

    async def function() -> None:
        work()

    async def run() -> object:
        return await client.arun(function) if is_async else client.run(work)

    async def worker() -> None:
        sys.setprofile(interrupt)
        with pytest.raises(TimeLimitError):
            await run()
        assert not concordat.in_transaction()
        await run()

    if is_async:
        asyncio.run(worker())
    else:
        contextvars.copy_context().run(drive, worker())
    assert len(committed) == 1


def test_a_cancellation_at_any_turn_of_the_loop(committed: list[str], caplog: pytest.LogCaptureFixture) -> None:
    disclosed: list[str | None] = []

    async def function() -> None:
        work()

    async def call() -> None:
        try:
            disclosed.append((await client.arun(function)).id)
        except asyncio.CancelledError as error:
            if isinstance(error.__cause__, concordat.UnknownOutcomeError):
                disclosed.append(error.__cause__.id)
            raise

    async def cancel_after(turns: int) -> bool:
        task = asyncio.create_task(call())
        for _ in range(turns):
            await asyncio.sleep(0)
        task.cancel()

        await asyncio.wait({task} | asyncio.all_tasks() - {asyncio.current_task()})
        return task.cancelled()

    turns = 0
    while asyncio.run(cancel_after(turns)):
        turns += 1
    assert disclosed == committed
    assert f"transaction {committed[0]} is unknown" in caplog.text
