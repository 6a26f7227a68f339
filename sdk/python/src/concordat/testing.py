"""Tests of code that uses transactions, without a cluster, an agent or a key."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from ._internal.request import testmode as _testmode
from ._internal.request.testmode import Mode

__all__ = ["Mode", "enable", "start"]


@contextmanager
def enable(*, force_retry: bool = False) -> Iterator[Mode]:
    """Turn test mode on, in the whole process, for a ``with`` block or a decorated function that is not async.

    A run is then an ordinary transaction in each database, which may be SQLite, or a savepoint in the test's own
    transaction. It commits if the function returns, and then runs its callbacks. Calls carry no header and need no
    receipts. A request of the framework's test client joins the run in which it is made. Each block has its own
    payloads and committed ids. docs/guides/testing.md says how the mode differs from production.

    Args:
        force_retry: Roll back the first run of every transaction that may retry, after its function has returned.
            That exposes effects that belong in ``after_commit``.
    """
    previous = _testmode.active
    _testmode.active = mode = Mode(force_retry)
    try:
        yield mode
    finally:
        _testmode.active = previous


def start() -> None:
    """Turn test mode on until the process ends. Call it at the top of conftest.py, or in Django's settings for tests.

    An application that wraps an engine of SQLite when it is imported needs this, because no test has begun by then.
    ``enable`` still gives each test its own options and payloads.
    """
    _testmode.active = Mode(force_retry=False)
