"""Marks the threads and the executor tasks that a request starts, so that ``request.handover`` can reject their work.

The standard library has no hook for either, so this module patches ``Thread.start`` and ``ThreadPoolExecutor.submit``,
which ``Executor.map`` and ``run_in_executor`` call. It does not pass the request's context on, because it cannot know
whether the request will wait for the work.
"""

import functools
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from typing import Any

from ..request.context import current
from ..request.handover import Handover, active_handover, run_marked
from .call_site import call_site

_start = threading.Thread.start
_submit: Callable[..., Any] = ThreadPoolExecutor.submit

# A thread that ``submit`` starts is the executor's worker. It stays unmarked, because it runs the tasks of others too.
_is_submitting = ContextVar("concordat_is_submitting", default=False)


def _new_mark(is_task: bool) -> Handover | None:
    """Return the mark for work that the running code hands over, or None if no request is responsible for it."""
    request = current()
    if not request:
        return active_handover()
    # An event loop's timers can keep the context of a request long after it has ended.
    return None if request.state.ended else Handover(request, call_site(), outlasts_request=is_task)


@functools.wraps(_start)
def _start_marked(thread: threading.Thread) -> None:
    if (mark := _new_mark(is_task=False)) and not _is_submitting.get():
        run = thread.run

        def run_once() -> None:
            vars(thread).pop("run", None)  # break the reference cycle
            run_marked(mark, run)

        vars(thread)["run"] = run_once
    _start(thread)


@functools.wraps(_submit)
def _submit_marked(executor: ThreadPoolExecutor, function: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
    mark = _new_mark(is_task=True)
    # An InterpreterPoolExecutor pickles its tasks, and a mark cannot be pickled.
    if not mark or type(executor).__module__ == "concurrent.futures.interpreter":
        return _submit(executor, function, *args, **options)

    token = _is_submitting.set(True)
    try:
        return _submit(executor, functools.partial(run_marked, mark, function), *args, **options)
    finally:
        _is_submitting.reset(token)


def install() -> None:
    threading.Thread.start = _start_marked  # type: ignore[method-assign, assignment]
    ThreadPoolExecutor.submit = _submit_marked  # type: ignore[method-assign, assignment]
