"""A bounded thread pool without a queue: it accepts work only if a thread is free.

The library uses it to prepare or commit in several databases at once. If no worker is free, the calling thread does the
work itself.

ThreadPoolExecutor is unsuitable because it queues work. It also acquires shared locks in Python code, where an
exception raised by a signal handler can leave them locked. Here, such an exception can at worst leak one thread.
"""

from __future__ import annotations

import contextvars
import functools
import itertools
import os
import sys
import threading
from collections.abc import Callable

MAX_WORKERS = 32  # per process


def offer(function: Callable[[], None]) -> bool:
    """Start a function on a worker thread, or return False if no worker is free.

    The function runs in a copy of the current context, and must not raise.
    """
    if _sockets_are_bound_to_thread():
        return False

    worker = _pool(os.getpid()).take()
    if worker:
        worker.give(functools.partial(contextvars.copy_context().run, function))
    return worker is not None


def _sockets_are_bound_to_thread() -> bool:
    """Return whether gevent has patched sockets but not threads.

    A gevent socket is bound to one native thread, so workers can use it only if gevent has turned threads into
    greenlets.
    """
    monkey = sys.modules.get("gevent.monkey")
    return bool(monkey and monkey.is_module_patched("socket") and not monkey.is_module_patched("threading"))


@functools.cache
def _pool(process: int) -> _Pool:
    """Return the pool for a process id. Each process needs its own, because threads do not survive a fork."""
    return _Pool()


class _Pool:
    def __init__(self) -> None:
        self._idle: list[_Worker] = []
        self._started = itertools.count()

    def take(self) -> _Worker | None:
        try:
            return self._idle.pop()
        except IndexError:
            return self._start()

    def _start(self) -> _Worker | None:
        if next(self._started) >= MAX_WORKERS:
            return None

        worker = _Worker()
        try:
            # An idle worker must not delay interpreter exit. A daemon thread is safe here, because another thread
            # always waits for a busy worker's result.
            threading.Thread(target=self._serve, args=[worker], name="concordat-worker", daemon=True).start()
        except RuntimeError:  # the system is out of threads, or the interpreter is shutting down
            return None
        return worker

    def _serve(self, worker: _Worker) -> None:
        while True:
            worker.run_next()
            self._idle.append(worker)


class _Worker:
    """The mailbox of one worker thread, which sleeps in ``run_next`` until ``give`` hands it a function."""

    def __init__(self) -> None:
        self._function: Callable[[], None] | None = None

        # A plain lock is the cheapest way to wake a thread, and gevent patches locks whenever it patches threads.
        self._wake_up = threading.Lock()
        self._wake_up.acquire()

    def give(self, function: Callable[[], None]) -> None:
        self._function = function
        self._wake_up.release()

    def run_next(self) -> None:
        self._wake_up.acquire()
        function, self._function = self._function, None
        assert function
        function()
