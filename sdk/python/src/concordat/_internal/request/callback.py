"""after_commit and after_rollback, in a run and outside one (L7)."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable

from ..localtx.scope import entered_scopes
from ..log import logger
from ..runtime import Asyncio, Callback, wait_for
from .context import current

# Outside a run, each of these gets a callback, and whether that is for a rollback. It returns True if a local
# transaction of its framework is open around the running code, and has taken the callback.
followers: list[Callable[[Callable[[], None], bool], bool]] = []


def call_now(callback: Callback) -> Awaitable[object] | None:
    """Call back outside a run. If this thread has an event loop, an async callback starts as a task."""
    if not inspect.isawaitable(value := callback()):
        return None

    try:
        runtime = Asyncio()
    except RuntimeError:  # this thread has no event loop
        runtime = None
    if runtime:
        return runtime.spawn(wait_for(value))
    asyncio.run(wait_for(value))
    return None


def follow_local_transaction(callback: Callback, on_rollback: bool) -> bool:
    """Outside a run, let a callback wait for the local transaction around this call. Return False if there is none."""

    def call() -> None:
        try:
            call_now(callback)
        except Exception:
            logger.exception("a callback of a local transaction has failed")

    return any(follow(call, on_rollback) for follow in followers)


def after_commit(callback: Callable[[], object]) -> Awaitable[object] | None:
    """Call back after the global commit, unless a local transaction around this call rolls back.

    Callbacks are best effort. They run in order and at most once, and not at all if the outcome stays unknown or the
    process ends; their exceptions are logged. Work that must not be lost belongs in a job queue in the database: see
    docs/guides/job-queues.md. A service learns the outcome from its database, so its request must use one.

    Outside a run, it follows Django's ``atomic`` or SQLAlchemy's ``session.begin()`` around this call. Anywhere else it
    calls back immediately. The callback may be async; then it starts as a task, which is returned.
    """
    if request := current():
        request.add_callback(callback, entered_scopes.get())
    elif not follow_local_transaction(callback, on_rollback=False):
        return call_now(callback)
    return None


def after_rollback(callback: Callable[[], object]) -> None:
    """Call back once the run or this request is known to be rolled back, to undo what the database cannot.

    If a local transaction around this call rolls back, it also calls back after the run's commit. In all else it is
    like ``after_commit``. Where that would call back immediately, this does nothing.

    Call it before the work that it undoes, because it raises an error if the run has failed already. Each run that is
    retried has its own callbacks, and those of a service may run while the retry is in progress.
    """
    if request := current():
        request.add_callback(callback, entered_scopes.get(), on_rollback=True)
    else:
        follow_local_transaction(callback, on_rollback=True)
