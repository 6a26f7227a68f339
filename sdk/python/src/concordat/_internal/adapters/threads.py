"""Marks the threads, tasks and callbacks that a request hands over, so that ``request.handover`` can check their work.

The standard library has no hook for these, so this module patches ``Thread.start``, ``ThreadPoolExecutor.submit``,
which ``Executor.map`` and ``run_in_executor`` call, ``Future.add_done_callback``, and the pools of ``multiprocessing``.
It does not pass the request's context on, because it cannot know whether the request will wait for the work.
"""

import dataclasses
import functools
import inspect
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import ContextVar
from typing import Any

from ..context import Bound
from ..request.context import current
from ..request.handover import Handover, active_handover, responsible_request, run_marked
from .call_site import call_site
from .imports import Guards

_start = threading.Thread.start
_submit: Callable[..., Any] = ThreadPoolExecutor.submit
_add_done_callback = Future.add_done_callback

# A thread that a pool starts is its worker. It stays unmarked, because it runs the tasks of others too.
_starts_workers = ContextVar("concordat_starts_workers", default=False)


def _new_mark(is_task: bool) -> Handover | None:
    """Return the mark for work that the running code hands over, or None if no request is responsible for it."""
    if request := current():
        # An event loop's timers can keep the context of a request long after it has ended.
        return None if request.state.ended else Handover(request, call_site(), outlasts_request=is_task)

    mark = active_handover()
    return dataclasses.replace(mark, outlasts_request=False) if mark and not is_task else mark


def _call_pool(method: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
    """Call a method of a pool that may start workers."""
    token = _starts_workers.set(True)
    try:
        return method(*args, **options)
    finally:
        _starts_workers.reset(token)


@functools.wraps(_start)
def _start_marked(thread: threading.Thread) -> None:
    if (mark := _new_mark(is_task=False)) and not _starts_workers.get():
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
    return _call_pool(_submit, executor, functools.partial(run_marked, mark, function), *args, **options)


@functools.wraps(_add_done_callback)
def _add_marked_callback(future: Future[Any], fn: Callable[[Future[Any]], object]) -> None:
    """Tie a callback to the code that adds it. Whoever completes the future calls it, and may serve another request."""
    mark, origin = _new_mark(is_task=True), responsible_request()

    def call(done: Future[Any]) -> None:
        # A run's callback must not pass for outside work, and no callback may join the run of another request.
        if current() is not origin and (mark or current()):
            with Bound(None):
                run_marked(mark, fn, done)
        elif mark or active_handover():
            run_marked(mark, fn, done)
        else:
            fn(done)

    _add_done_callback(future, call)


def _guard_pools(module: Any) -> None:
    """Mark the tasks of a ThreadPool, and the callbacks of any pool. A task for another process must be pickled."""

    def guard(name: str) -> None:
        original = getattr(module.Pool, name)
        signature = inspect.signature(original)

        @functools.wraps(original)
        def hand_over(self: object, *args: Any, **options: Any) -> Any:
            if not (mark := _new_mark(is_task=True)):
                return original(self, *args, **options)

            call = signature.bind(self, *args, **options)
            for parameter in "callback", "error_callback", *(["func"] if isinstance(self, module.ThreadPool) else []):
                if function := call.arguments.get(parameter):
                    call.arguments[parameter] = functools.partial(run_marked, mark, function)
            return original(*call.args, **call.kwargs)

        setattr(module.Pool, name, hand_over)

    for name in "apply_async", "map", "map_async", "starmap", "starmap_async", "imap", "imap_unordered":
        guard(name)

    create = module.Pool.__init__
    module.Pool.__init__ = functools.wraps(create)(lambda *args, **options: _call_pool(create, *args, **options))


GUARDS: Guards = {"multiprocessing.pool": _guard_pools}


def install() -> None:
    threading.Thread.start = _start_marked  # type: ignore[method-assign, assignment]
    ThreadPoolExecutor.submit = _submit_marked  # type: ignore[method-assign, assignment]
    Future.add_done_callback = _add_marked_callback  # type: ignore[method-assign, assignment]
