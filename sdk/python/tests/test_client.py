"""Tests of caller behavior that the black-box suite in test/sdk cannot observe."""

import asyncio
import functools
import importlib
import json
import os
import pickle
import subprocess
import sys
import threading
import traceback
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from support import handle, named

import concordat
import concordat.testing
from concordat._internal.caller.client import _name


@pytest.mark.parametrize("variable", ["CONCORDAT_CREDENTIALS", "CONCORDAT_CA"])
def test_a_secret_in_place_of_a_path_is_not_shown(variable: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(variable, "hunter2")
    with pytest.raises(FileNotFoundError, match=named("credentials")) as raised:
        concordat.Client()
    assert "hunter2" not in "".join(traceback.format_exception(raised.value))


def test_a_decorated_function_joins_without_a_client() -> None:
    @concordat.transaction
    def double(n: int) -> int:
        return 2 * n

    @concordat.transaction(timeout=1)
    async def triple(n: int) -> int:
        return 3 * n

    results: list[int] = []
    handle(lambda: results.extend([double(1), asyncio.run(triple(1))]))
    assert results == [2, 3]


def test_work_that_would_happen_apart_from_the_run_is_refused() -> None:
    def generator() -> Iterator[None]:
        yield

    client = concordat.Client(["http://node"])
    with pytest.raises(TypeError, match=named("wrong-context")):
        concordat.transaction(generator)
    with pytest.raises(concordat.Error, match="add_payload"):
        handle(lambda: client.submit({"p": None}))
    with pytest.raises(concordat.Error, match=named("wrong-context")):
        handle(lambda: client.run(int, id="chosen"))
    assert "use Client.arun" in handle(lambda: client.run(lambda: asyncio.sleep(0))).text


class Leader(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        body = b'{"ready": true, "node": "n1", "leader": "n1", "index": "1", "cluster_id": "c", "timeline": "t"}'
        self.send_response_only(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_POST(self) -> None:
        self.do_GET()


def test_the_traceback_of_the_applications_exception_names_the_transaction() -> None:
    def decline() -> None:
        raise LookupError(concordat.current_id())

    with ThreadingHTTPServer(("127.0.0.1", 0), Leader) as node:
        threading.Thread(target=node.serve_forever, args=[0.01], daemon=True).start()
        with pytest.raises(LookupError) as raised:
            concordat.Client([f"http://127.0.0.1:{node.server_port}"]).run(decline)
        node.shutdown()

    assert f"transaction {raised.value} was rolled back" in "".join(traceback.format_exception(raised.value))


@pytest.mark.parametrize(("released", "expected"), [("ABORT", ["rolled back"]), ("OUTCOME_UNSPECIFIED", [])])
def test_after_a_rejected_submit_only_an_abort_runs_the_rollback_callbacks(released: str, expected: list[str]) -> None:
    class Rejecting(Leader):
        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["Content-Length"]))
            body = json.dumps({"outcome": released, "details": {"action": "FAIL", "rejected": "true"}}).encode()
            self.send_response_only(403 if self.path == "/v1/transactions" else 200)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    events: list[str] = []

    def work() -> None:
        concordat.add_payload("kv", 1)
        concordat.after_rollback(lambda: events.append("rolled back"))

    with ThreadingHTTPServer(("127.0.0.1", 0), Rejecting) as node:
        threading.Thread(target=node.serve_forever, args=[0.01], daemon=True).start()
        with pytest.raises(concordat.ClusterError):
            concordat.Client([f"http://127.0.0.1:{node.server_port}"]).run(work)
        node.shutdown()

    assert events == expected


def test_errors_survive_pickling() -> None:
    error = pickle.loads(pickle.dumps(concordat.AbortedError("no", "id", "CONFLICT")))
    assert (str(error), error.id, error.code) == ("no", "id", "CONFLICT")


@concordat.testing.enable(force_retry=True)
def test_only_a_function_that_allows_retries_runs_again() -> None:
    runs: list[str] = []
    concordat.transaction(runs.append)("decorator")
    concordat.Client().run(lambda: runs.append("closure"))
    concordat.Client().run(lambda: runs.append("allowed"), max_retries=None)
    assert runs == ["decorator", "closure", "allowed", "allowed"]


def test_a_transaction_is_named_after_its_function_or_its_place() -> None:
    assert _name(functools.partial(handle, int)) == "support.handle"
    same_place = {_name(lambda: None) for _ in range(2)}
    assert len(same_place) == 1
    assert _name(lambda: None) not in same_place


def test_a_client_from_before_the_patches_of_gevent_does_not_block_its_greenlets() -> None:
    """With gunicorn --preload, the client is created before gevent patches the process."""
    program = """
import socket, concordat
with socket.create_server(("127.0.0.1", 0)) as listener:
    client = concordat.Client([f"http://127.0.0.1:{listener.getsockname()[1]}"])

    import gevent.monkey, gevent.pywsgi
    gevent.monkey.patch_all(ssl=False)

    def node(environ, start):
        start("200 OK", [])
        return [b'{"cluster_id": "c", "ready": true, "index": "1"}']

    gevent.pywsgi.WSGIServer(socket.socket(fileno=listener.detach()), node, log=None).start()
    gevent.joinall([gevent.spawn(client.run, int) for _ in range(2)], raise_error=True)
"""
    subprocess.check_call([sys.executable, "-c", program], cwd=Path(concordat.__file__).parents[1])


def test_a_forked_process_does_not_wait_for_the_submit_of_its_parent() -> None:
    program = """
import os, pytest, queue, threading, time, concordat
from concordat._internal.cluster.client import Tries
from concordat._internal.runtime import Threads, drive
from test_client import Leader, ThreadingHTTPServer

submits = queue.Queue()

class Silent(Leader):
    def do_POST(self):  # closes the connection without a response
        submits.put(self.path)

node = ThreadingHTTPServer(("127.0.0.1", 0), Silent)
threading.Thread(target=node.serve_forever, daemon=True).start()
client = concordat.Client([f"http://127.0.0.1:{node.server_port}"])

submit = client._cluster.submit(Threads(), None, {"id": "a"}, time.monotonic() + 60, Tries(stop_runs=True))
threading.Thread(target=drive, args=[submit], daemon=True).start()
for _ in range(2):  # the client resends the Submit once it has noticed the missing response
    submits.get()

if os.fork():
    with pytest.raises(concordat.ClusterError, match="still unanswered"):
        client.run(int, deadline=0.1)
    os._exit(os.waitstatus_to_exitcode(os.wait()[1]))
client.run(int, deadline=10)
"""
    path = os.pathsep.join([str(Path(concordat.__file__).parents[1]), str(Path(__file__).parent)])
    subprocess.run([sys.executable, "-c", program], env={**os.environ, "PYTHONPATH": path}, check=True, timeout=60)


@concordat.testing.enable()
def test_a_celery_task_is_sent_only_after_the_commit() -> None:
    with importlib.import_module("celery").Celery(broker="memory://") as app:
        task = app.task(name="mail")(concordat.in_transaction)
        with pytest.raises(concordat.RollbackOnlyError, match="after_commit"):
            concordat.transaction(task.delay)()
        concordat.transaction(concordat.after_commit)(task.delay)

        with app.connection() as connection, connection.SimpleQueue("celery") as queue:
            assert queue.qsize() == 1


@concordat.testing.enable()
def test_a_huey_task_is_enqueued_only_after_the_commit(tmp_path: Path) -> None:
    huey = importlib.import_module("huey")
    for queue in huey.MemoryHuey(), huey.SqliteHuey(filename=tmp_path / "queue"):
        task, enqueue = queue.task(name="mail")(concordat.in_transaction), queue.enqueue  # djhuey keeps such an alias
        for send in task, functools.partial(enqueue, task.s()):
            with pytest.raises(concordat.RollbackOnlyError, match=r"test_client.py:\d+ would start before"):
                concordat.Client().run(send)
        concordat.transaction(concordat.after_commit)(task)
        assert queue.pending_count() == 1
        queue.storage.close()  # immediate mode replaces the storage

        queue.immediate = True  # the task then runs inside the transaction
        assert concordat.Client().run(task).value.get() is True


def test_the_library_works_without_opentelemetry() -> None:
    program = """
import concordat.testing, sys
with concordat.testing.enable():
    assert concordat.transaction(int)("7") == 7
assert "opentelemetry" not in sys.modules
"""
    subprocess.check_call([sys.executable, "-S", "-c", program], cwd=Path(concordat.__file__).parents[1])
