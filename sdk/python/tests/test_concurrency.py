"""Tests that a request prepares and settles its databases concurrently. test/sdk covers this with real drivers."""

import asyncio
import contextvars
import os
import signal
import subprocess
import sys
import textwrap
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from types import SimpleNamespace
from typing import Any

import pytest
from support import handle
from test_interruptions import TimeLimitError
from test_postgres import WRITE, Server, ServerError

import concordat
import concordat.testing
from concordat._internal import workers
from concordat._internal.adapters.dbapi import Connection
from concordat._internal.branch.driver import Lease
from concordat._internal.cluster.client import Cluster
from concordat._internal.cluster.nodes import Json
from concordat._internal.request.context import require_request

PREPARE, COMMIT, ROLLBACK = "PREPARE TRANSACTION", "COMMIT PREPARED", "ROLLBACK PREPARED"
COMMITTED, ROLLED_BACK = [PREPARE, COMMIT, "release"], [PREPARE, ROLLBACK, "release"]
PATIENCE = 30  # seconds

client = concordat.Client(["http://node"])


class Ledger(Server):
    """A database that records how its branch ends, and on which threads."""

    def __init__(self) -> None:
        super().__init__()
        self.during: dict[str, Callable[[], object]] = {}  # an action to run during each command
        self.events: list[str] = []
        self.threads: dict[str, int] = {}  # the thread on which each event occurred

    def lease(self, wait: float) -> Lease:
        return Lease(self, lambda: self._record("release"), lambda: self._record("discard"))

    def execute(self, sql: str, parameters: object = None) -> None:
        super().execute(sql)
        command = sql.partition(" '")[0]
        if command in (PREPARE, COMMIT, ROLLBACK, "ROLLBACK"):
            self.during.get(command, int)()
            self._record(command)

    def _record(self, event: str) -> None:
        self.events.append(event)
        self.threads[event] = threading.get_ident()


def write(*ledgers: Ledger) -> None:
    request = require_request("the test")
    for ledger in ledgers:
        Connection(request, request.join(ledger, ledger.lease), autocommit=True).execute(WRITE)


def overlap(command: str, actions: dict[Ledger, Callable[[], object]]) -> None:
    """Make a command wait until all these databases have received it. Each then runs its action."""
    barrier = threading.Barrier(len(actions), timeout=PATIENCE)

    def after_barrier(action: Callable[[], object]) -> Callable[[], object]:
        return lambda: (barrier.wait(), action())

    for ledger, action in actions.items():
        ledger.during[command] = after_barrier(action)


def raising(error: BaseException) -> Callable[..., None]:
    def action(*arguments: object) -> None:
        raise error

    return action


def replace_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    async def admit(*arguments: object, **options: object) -> object:
        return SimpleNamespace(body={"index": "1"})

    async def submit(*arguments: object) -> Json:
        return {"outcome": "COMMIT"}

    async def ignore(*arguments: object) -> Json:
        return {}

    for name, method in {"admit": admit, "submit": submit, "release": ignore, "report": ignore}.items():
        monkeypatch.setattr(Cluster, name, method)


@pytest.fixture(autouse=True)
def cluster_and_empty_pool(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    replace_cluster(monkeypatch)
    workers._pool.cache_clear()
    yield
    workers._pool.cache_clear()


def test_prepares_and_commits_overlap() -> None:
    ledgers = Ledger(), Ledger(), Ledger()
    overlap(PREPARE, dict.fromkeys(ledgers, int))
    overlap(COMMIT, dict.fromkeys(ledgers, int))

    client.run(lambda: write(*ledgers))
    for ledger in ledgers:
        assert ledger.events == COMMITTED
        assert ledger.threads["release"] == threading.get_ident()


def test_rollbacks_overlap() -> None:
    a, b = Ledger(), Ledger()
    overlap("ROLLBACK", {a: int, b: int})

    def work() -> None:
        write(a, b)
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        client.run(work)
    assert a.events == b.events == ["ROLLBACK", "release"]


def test_a_worker_has_the_context_of_the_request() -> None:
    a, b, seen = Ledger(), Ledger(), []
    tenant = contextvars.ContextVar[str]("tenant")
    overlap(PREPARE, {a: int, b: lambda: seen.append(tenant.get())})

    for name in ("alice", "bob"):
        tenant.set(name)
        client.run(lambda: write(a, b))
    assert seen == ["alice", "bob"]


def test_one_database_and_test_mode_use_no_worker(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(workers, "offer", raising(AssertionError()))
    client.run(lambda: write(Ledger()))
    with concordat.testing.enable():
        client.run(lambda: write(Ledger(), Ledger()))


def test_without_a_free_worker_the_request_does_the_work() -> None:
    a, b, done = Ledger(), Ledger(), threading.Event()

    def occupy() -> None:
        done.wait(PATIENCE)

    assert sum(workers.offer(occupy) for _ in range(2 * workers.MAX_WORKERS)) == workers.MAX_WORKERS
    client.run(lambda: write(a, b))
    done.set()

    assert a.events == b.events == COMMITTED
    assert set(b.threads.values()) == {threading.get_ident()}


def test_the_request_also_does_the_work_if_no_thread_can_start(monkeypatch: pytest.MonkeyPatch) -> None:
    a, b = Ledger(), Ledger()

    def work() -> None:
        write(a, b)
        monkeypatch.setattr(threading.Thread, "start", raising(RuntimeError("can't start new thread")))

    client.run(work)
    assert a.events == b.events == COMMITTED


def test_a_worker_does_not_wait_for_a_lock_of_the_request(monkeypatch: pytest.MonkeyPatch) -> None:
    a, b = Ledger(), Ledger()

    def let_worker_go_first(function: Callable[[], None]) -> None:
        worker = threading.Thread(target=function, daemon=True)
        worker.start()
        worker.join(PATIENCE)
        if worker.is_alive():
            locks.close()
            pytest.fail("deadlock")

    def work() -> None:
        write(a, b)
        locks.enter_context(require_request("the test").branches[1].lock)

    monkeypatch.setattr(workers, "offer", let_worker_go_first)
    with ExitStack() as locks:
        client.run(work)
    assert a.events == b.events == COMMITTED


@pytest.mark.parametrize("fails_on_worker", [False, True])
def test_a_failed_prepare_rolls_back_every_branch(fails_on_worker: bool) -> None:
    failing, other = Ledger(), Ledger()
    overlap(PREPARE, {failing: raising(ServerError("23505", "duplicate key")), other: int})

    with pytest.raises(concordat.RollbackOnlyError, match="duplicate key"):
        client.run(lambda: write(other, failing) if fails_on_worker else write(failing, other))
    assert (failing.events, other.events) == (["ROLLBACK", "release"], ROLLED_BACK)


def test_a_serializable_branch_that_fails_does_not_wait_for_the_others() -> None:
    a, b, rollback = Ledger(), Ledger(), threading.Barrier(2, timeout=PATIENCE)
    overlap(PREPARE, {a: raising(ServerError("40001")), b: rollback.wait})
    a.during[ROLLBACK] = rollback.wait

    with pytest.raises(concordat.ConflictError):
        client.run(lambda: write(a, b), isolation="SERIALIZABLE", max_retries=0)
    assert not rollback.broken
    assert a.events[-2:] == b.events[-2:] == [ROLLBACK, "release"]


@pytest.mark.parametrize("kind", [TimeLimitError, KeyboardInterrupt])
@pytest.mark.parametrize(("command", "in_service"), [(PREPARE, False), (PREPARE, True), (COMMIT, False)])
def test_a_signal_while_a_worker_has_a_connection(kind: type[BaseException], command: str, in_service: bool) -> None:
    a, b, raised, main = Ledger(), Ledger(), threading.Event(), threading.get_ident()

    def handler(number: int, frame: Any) -> None:
        is_waiting_for_worker = frame.f_code.co_name == "run" and command in a.events
        if is_waiting_for_worker and not raised.is_set():
            raised.set()
            raise kind

    def interrupt() -> None:
        while not raised.wait(0.005):
            signal.pthread_kill(main, signal.SIGUSR1)

    overlap(command, {a: int, b: interrupt})
    expected = concordat.UnknownOutcomeError if command == COMMIT and kind is TimeLimitError else kind
    previous = signal.signal(signal.SIGUSR1, handler)
    try:
        with pytest.raises(expected):
            handle(lambda: write(a, b)) if in_service else client.run(lambda: write(a, b))
    finally:
        signal.signal(signal.SIGUSR1, previous)
    assert a.events == b.events == (COMMITTED if command == COMMIT else ROLLED_BACK)


@pytest.mark.parametrize("command", [PREPARE, COMMIT])
def test_an_interrupted_statement_loses_only_its_own_connection(command: str) -> None:
    a, b = Ledger(), Ledger()
    overlap(command, {a: raising(KeyboardInterrupt()), b: int})

    with pytest.raises(KeyboardInterrupt):
        client.run(lambda: write(a, b))
    assert a.events[-1] == "discard"
    assert b.events == (COMMITTED if command == COMMIT else ROLLED_BACK)


@pytest.mark.parametrize("command", [PREPARE, COMMIT])
def test_a_cancellation_while_a_worker_has_a_connection(command: str) -> None:
    a, b, has_ended = Ledger(), Ledger(), threading.Event()

    async def work() -> None:
        write(a, b)

    async def main() -> None:
        task = asyncio.create_task(client.arun(work))
        overlap(command, {a: lambda: task.get_loop().call_soon_threadsafe(task.cancel), b: has_ended.wait})

        await asyncio.wait([task], timeout=PATIENCE)
        has_ended.set()
        await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()})
        assert task.cancelled()

    asyncio.run(main())
    assert a.events == b.events == (COMMITTED if command == COMMIT else ROLLED_BACK)


@pytest.mark.parametrize("patches", ["pass", "import gevent.monkey; gevent.monkey.patch_all(ssl=False)"])
def test_a_forked_process_has_its_own_workers_and_can_exit(patches: str) -> None:
    script = f"""
    import atexit, os, pytest, test_concurrency as tests
    from concordat._internal import workers

    def use_worker():
        done = tests.threading.Event()
        print(not workers.offer(done.set) or done.wait(tests.PATIENCE))

    tests.replace_cluster(pytest.MonkeyPatch())
    tests.test_prepares_and_commits_overlap()
    if os.fork():
        os.wait()
    else:
        {patches}
        tests.test_prepares_and_commits_overlap()
        atexit.register(use_worker)
    """
    assert output_of(script) == "True\n"


def test_no_native_thread_gets_a_socket_of_gevent() -> None:
    script = """
    import gevent.monkey
    gevent.monkey.patch_all(thread=False)

    from concordat._internal import workers
    print(workers.offer(lambda: None))
    """
    assert output_of(script) == "False\n"


def test_a_native_thread_of_gevent_does_not_strand_the_workers() -> None:
    script = f"""
    import gevent.monkey
    gevent.monkey.patch_all(ssl=False)
    import threading
    from concordat._internal import workers

    def worker_runs():
        ran = threading.Event()
        workers.offer(ran.set, "cluster")
        return ran.wait({PATIENCE})

    print(gevent.get_hub().threadpool.apply(worker_runs), worker_runs())
    """
    assert output_of(script) == "True True\n"


def output_of(script: str) -> str:
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
    command = [sys.executable, "-c", textwrap.dedent(script)]
    return subprocess.check_output(command, env=environment, text=True, timeout=4 * PATIENCE)
