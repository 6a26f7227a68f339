"""The library's long-lived threads, which save each request the cost of starting its own.

A pool of workers is bounded and has no queue: it accepts work only if a thread is free. One pool prepares or commits in
several databases at once. Another sends requests to the cluster, so that a slow cluster cannot occupy the first.

ThreadPoolExecutor is unsuitable because it queues work. It also acquires shared locks in Python code, where an
exception raised by a signal handler can leave them locked. Here, such an exception can at worst leak one thread.
"""

from __future__ import annotations

import contextvars
import functools
import itertools
import math
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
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


def call_later(seconds: float, function: Callable[[], object]) -> Callable[[], object]:
    """Call a function on a new thread after a delay. Return a function that cancels this timer."""
    return _timers(_process()).add(seconds, function)


def _now() -> float:
    """Read a clock that freezegun leaves alone. It fakes ``time.monotonic`` for some threads, but not for others."""
    return time.monotonic() if sys.platform == "win32" else time.clock_gettime(time.CLOCK_MONOTONIC)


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


@functools.cache
def _timers(process: object) -> _Timers:
    return _Timers()


class _Timers:
    """One thread that waits for all timers. Every request has a timer, but few expire."""

    def __init__(self) -> None:
        self._pending: dict[Callable[[], object], float] = {}  # each function, and when it is due
        self._next_check = math.inf
        self._wake_up = threading.Lock()
        threading.Thread(target=self._serve, name="concordat-timers", daemon=True).start()

    def add(self, seconds: float, function: Callable[[], object]) -> Callable[[], object]:
        now = _now()
        self._pending[function] = now + seconds
        is_checked_in_time = now < self._next_check <= now + seconds
        if not is_checked_in_time:
            with suppress(RuntimeError):  # the lock has already been released
                self._wake_up.release()
        return lambda: self._pending.pop(function, None)

    def _serve(self) -> None:
        while True:
            self._next_check = math.inf  # this check may miss a timer that is being added, so ``add`` must wake us
            for function, due in self._pending.copy().items():
                if due <= _now():
                    with suppress(RuntimeError):  # the system is out of threads, so leave the timer for the next check
                        threading.Thread(target=function, name="concordat", daemon=True).start()
                        self._pending.pop(function, None)

            self._next_check = min(self._pending.copy().values(), default=math.inf)
            self._wake_up.acquire(timeout=min(max(self._next_check - _now(), 0.01), 3600))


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
