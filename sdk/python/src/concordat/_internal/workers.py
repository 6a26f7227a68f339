"""The library's long-lived threads, which save each request the cost of starting its own.

A pool of workers is bounded and has no queue: it accepts work only if a thread is free. One pool prepares or commits in
several databases at once. Another sends requests to the cluster, so that a slow cluster cannot occupy the first.

ThreadPoolExecutor is unsuitable because it queues work. It also acquires shared locks in Python code, where an
exception raised by a signal handler can leave them locked. Here, such an exception can at worst leak one thread.
"""

import contextvars
import functools
import itertools
import os
import sys
import threading
from collections.abc import Callable, Iterator
from typing import Literal

MAX_WORKERS = 32  # per pool


def offer(function: Callable[[], None], pool: Literal["databases", "cluster"] = "databases") -> bool:
    """Start a function on a worker thread, or return False if no worker is free.

    The function runs in a copy of the current context, and must not raise.
    """
    if _sockets_are_bound_to_thread():
        return False

    idle, started = _pool(_process(), pool)
    try:
        worker = idle.pop()
    except IndexError:
        if next(started) >= MAX_WORKERS:
            return False
        try:
            worker = _Worker(idle)
        except RuntimeError:  # the system is out of threads, or the interpreter is shutting down
            return False

    worker.give(functools.partial(contextvars.copy_context().run, function))
    return True


def _process() -> object:
    """Return a cache key that changes when the existing threads become unusable: after a fork or gevent's patches."""
    # gevent turns threads into greenlets, which run only while the native thread that started them is in its hub.
    monkey = sys.modules.get("gevent.monkey")
    hub = sys.modules["gevent"].get_hub() if monkey and monkey.is_module_patched("threading") else None
    return os.getpid(), threading.Lock, hub


def _sockets_are_bound_to_thread() -> bool:
    """Return whether gevent has patched sockets but not threads.

    A gevent socket is bound to one native thread, so workers can use it only if gevent has turned threads into
    greenlets.
    """
    monkey = sys.modules.get("gevent.monkey")
    return bool(monkey and monkey.is_module_patched("socket") and not monkey.is_module_patched("threading"))


@functools.cache
def _pool(process: object, name: str) -> tuple[list[_Worker], Iterator[int]]:
    """Return a pool's idle workers, and a counter of the workers that it has started."""
    return [], itertools.count()


class _Worker:
    """A thread that sleeps until ``give`` hands it a function, and adds itself to ``idle`` after running it."""

    _function: Callable[[], None]

    def __init__(self, idle: list[_Worker]) -> None:
        # A plain lock is the cheapest way to wake a thread, and gevent patches locks whenever it patches threads.
        self._wake_up = threading.Lock()
        self._wake_up.acquire()

        # An idle worker must not delay interpreter exit. Whoever needs a busy worker's result waits for it.
        threading.Thread(target=self._serve, args=[idle], name="concordat-worker", daemon=True).start()

    def give(self, function: Callable[[], None]) -> None:
        self._function = function
        self._wake_up.release()

    def _serve(self, idle: list[_Worker]) -> None:
        while self._wake_up.acquire():
            self._function()
            del self._function  # an idle worker must not keep the request alive
            idle.append(self)
