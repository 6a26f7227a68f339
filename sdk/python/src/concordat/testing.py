"""Test mode, for testing transactional code without a cluster, an agent or a signing key."""

from collections.abc import Iterator
from contextlib import contextmanager

from ._internal.request import testmode as _testmode
from ._internal.request.testmode import Mode

__all__ = ["Mode", "enable", "start"]


@contextmanager
def enable(*, force_retry: bool = False) -> Iterator[Mode]:
    """Enable test mode for the whole process, during a ``with`` block or a decorated synchronous function.

    In test mode, a run uses an ordinary transaction in each database, or a savepoint if the test has already opened a
    transaction. SQLite is supported too. When the transaction function returns, the run commits and its callbacks are
    called.

    Outgoing calls carry no transaction header and need no receipts. A request made with the framework's test client
    joins the current run. Each block records its own payloads and committed ids. See docs/guides/testing.md for the
    differences from production.

    Args:
        force_retry: Roll back the first run of every retryable transaction after its function returns. This exposes
            side effects that belong in ``after_commit``.
    """
    previous = _testmode.active
    _testmode.active = mode = Mode(force_retry)
    try:
        yield mode
    finally:
        _testmode.active = previous


def start() -> None:
    """Enable test mode until the process exits. Call this at the top of conftest.py, or in Django's test settings.

    You need this if the application wraps a SQLite engine at import time, before any test has started. You can still
    use ``enable`` to give each test its own options and payloads.
    """
    _testmode.active = Mode(force_retry=False)
