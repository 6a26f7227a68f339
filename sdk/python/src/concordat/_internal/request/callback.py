"""``after_commit`` and ``after_rollback``, both inside and outside a distributed transaction (L7).

Side effects such as email must wait for the *global* commit, because the application's own (*local*) commits can still
be undone until then. The same code may also run without a distributed transaction, in which case its callbacks wait for
the ORM's ordinary transaction. A *run* is one execution of the caller's transaction function.
"""

import asyncio
import inspect
from collections.abc import Awaitable, Callable

from ..localtx.scope import entered_scopes
from ..log import logger
from ..runtime import Asyncio, Callback, wait_for
from .context import current
from .handover import check_handover

# Each ORM adapter adds a hook to this list, for use outside distributed transactions. A hook is called as
# ``hook(callback, on_rollback)``. If the running code is inside a transaction managed by that ORM, the hook attaches
# the callback to the transaction and returns True.
orm_hooks: list[Callable[[Callable[[], None], bool], bool]] = []


def call_now(callback: Callback) -> Awaitable[object] | None:
    """Run a callback now. If it is async and an event loop is running, start it as a task and return the task."""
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
    """Outside a run, defer a callback until the enclosing local transaction ends. Return False if there is none."""

    def call() -> None:
        try:
            call_now(callback)
        except Exception:
            logger.exception("a callback of a local transaction failed [callback-failed]")

    return any(follow(call, on_rollback) for follow in orm_hooks)


def after_commit(callback: Callable[[], object]) -> Awaitable[object] | None:
    """Register a callback to run after the global commit, unless an enclosing local transaction rolls back.

    The callback takes no arguments, and may be async. Callbacks run in order and at most once, and their exceptions are
    logged. They are best effort: if the outcome remains unknown or the process exits, they never run. Put work that
    must not be lost in a job queue in the database; see docs/guides/job-queues.md. In a service, the request must use a
    database, because that is where the service learns the outcome.

    Outside a Concordat transaction, the callback runs when the enclosing Django ``atomic`` block or SQLAlchemy
    ``session.begin()`` block commits. If there is no such block, it runs immediately.

    Returns:
        The task, if an async callback was started immediately on the running event loop. Otherwise None.
    """
    check_handover()
    if request := current():
        request.add_callback(callback, entered_scopes.get())
    elif not follow_local_transaction(callback, on_rollback=False):
        return call_now(callback)
    return None


def after_rollback(callback: Callable[[], object]) -> None:
    """Register a callback to run once the run, or this request, has definitely been rolled back.

    Use it to undo effects outside the database. Register the callback before the work that it undoes, because this
    function raises if the run has already failed. Every retry registers its own callbacks, and a service's callbacks
    may run while the next retry is already in progress.

    If an enclosing local transaction rolls back but the run commits, the callback runs after that commit. With no
    transaction of any kind, this function does nothing. In all other respects, it behaves like ``after_commit``.
    """
    check_handover()
    if request := current():
        request.add_callback(callback, entered_scopes.get(), on_rollback=True)
    else:
        follow_local_transaction(callback, on_rollback=True)
