"""Tests that a pool's thread never belongs to the request that happened to start it."""

import contextvars
import os
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import sqlalchemy
from support import named

import concordat
import concordat.sqlalchemy
import concordat.testing


@pytest.fixture
def executor() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(max_workers=1) as executor, concordat.testing.enable():
        yield executor


def test_a_worker_that_a_transaction_started_serves_ordinary_requests(executor: ThreadPoolExecutor) -> None:
    def ordinary_request() -> str | None:
        with concordat.outside():
            return executor.submit(concordat.current_id).result()

    def work() -> None:
        assert executor.submit(contextvars.copy_context().run, concordat.in_transaction).result()
        assert contextvars.Context().run(ordinary_request) is None

    concordat.Client().run(work)
    assert ordinary_request() is None


def test_a_worker_that_an_ordinary_request_started_does_not_hide_a_lost_context(executor: ThreadPoolExecutor) -> None:
    engine = sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.NullPool)
    concordat.sqlalchemy.wrap(engine, strict=True)
    with concordat.outside():
        executor.submit(int).result()

    with pytest.raises(concordat.NoTransactionError, match=named("context-lost")):
        executor.submit(lambda: engine.connect().close()).result()


IMPORT = """
try:
    import concordat
except ImportError:
    pass  # an application that treats the library as optional must not go on without it
"""


def test_threads_that_inherit_their_context_are_refused_with_advice_that_works() -> None:
    def start(inherits: str) -> subprocess.CompletedProcess[str]:
        environment = {**os.environ, "PYTHON_THREAD_INHERIT_CONTEXT": inherits}
        source = Path(concordat.__file__).parents[1]
        return subprocess.run(
            [sys.executable, "-c", IMPORT], cwd=source, env=environment, capture_output=True, text=True
        )

    refused, advised = start("1"), start("0")
    assert refused.returncode == 1
    assert "PYTHON_THREAD_INHERIT_CONTEXT=0" in refused.stderr
    assert (advised.returncode, advised.stderr) == (0, "")


LOST_CONTEXT = """
from concurrent.futures import ThreadPoolExecutor
import concordat, concordat.testing

with concordat.testing.enable(), ThreadPoolExecutor() as executor:
    inner = concordat.transaction(lambda: None)
    concordat.Client().run(lambda: executor.submit(inner).result())
"""


@pytest.mark.parametrize("imports", ["normal", "all"])
def test_a_lost_context_is_noticed_even_if_imports_are_lazy(imports: str) -> None:
    command = [sys.executable, "-X", f"lazy_imports={imports}", "-c", LOST_CONTEXT]
    result = subprocess.run(command, cwd=Path(concordat.__file__).parents[1], capture_output=True, text=True)
    assert "RollbackOnlyError" in result.stderr
