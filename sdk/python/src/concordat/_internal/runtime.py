"""The two ways to wait.

The rules are written once, as coroutines that wait only through a Runtime. With Threads they never suspend, so that
``drive`` can run them without an event loop.
"""

from __future__ import annotations

import asyncio
import contextvars
import functools
import inspect
import os
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine
from concurrent import futures
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, TypeVar, cast

T = TypeVar("T")
Step = Coroutine[Any, Any, T]
Callback = Callable[[], object]

MAX_PAUSE = 0.5  # between two tries, so a request may be given up this long before its deadline

# Each is called after the application's callbacks have run in a thread of this library.
thread_cleanups: list[Callable[[], object]] = []

_tasks: set[asyncio.Task[Any]] = set()  # the loop keeps only weak references


@functools.cache
def _executor(process: int) -> ThreadPoolExecutor:
    """Return the threads of a process, which start on demand. Those of its parent do not survive a fork.

    The steps that run here free connections and locks. They must not queue behind work that waits for those, as they
    could in the loop's default executor.
    """
    return ThreadPoolExecutor(max_workers=4096, thread_name_prefix="concordat")


def drive(step: Step[T]) -> T:
    try:
        step.send(None)
    except StopIteration as stop:
        return cast(T, stop.value)
    raise AssertionError("a blocking step has suspended")


def _then_clean_up(function: Callable[[], T]) -> T:
    try:
        return function()
    finally:
        for cleanup in thread_cleanups:
            cleanup()


async def wait_for(awaitable: Awaitable[T]) -> T:
    return await awaitable


async def resolve(value: Any) -> Any:
    """Return the result of an adapter's function, which may be async."""
    return await value if inspect.isawaitable(value) else value


class WaitQueue:
    """A fair semaphore for both threads and tasks. Every ``join`` needs a ``leave``, also if its turn never came."""

    def __init__(self) -> None:
        self._mutex = threading.Lock()
        self._members: dict[Future[None], int] = {}

    def join(self, places: int = 1) -> Future[None]:
        """Return a future that is done when fewer than ``places`` members are ahead of it."""
        turn: Future[None] = Future()
        with self._mutex:
            self._members[turn] = places
            self._admit()
        return turn

    def leave(self, turn: Future[None]) -> None:
        with self._mutex:
            self._members.pop(turn, None)
            self._admit()

    def _admit(self) -> None:
        for ahead, (turn, places) in enumerate(self._members.items()):
            if ahead < places and not turn.done():
                turn.set_result(None)


class Threads:
    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251

    async def block(self, function: Callable[[], T]) -> T:
        """Call a function that blocks."""
        return function()

    async def until(self, future: Future[None], seconds: float) -> None:
        """Wait until the future is done, or for that long."""
        futures.wait([future], seconds)

    async def delegate(self, other: Runtime, step: Step[T]) -> T:
        """Run a step that waits through another runtime."""
        if isinstance(other, Threads):
            return await step
        if other.loop.is_running() and not other.is_current():
            return asyncio.run_coroutine_threadsafe(step, other.loop).result()
        return asyncio.run(step)  # a blocking handler has made a call with asyncio.run, whose loop is gone

    async def call(self, function: Callable[[], Any], timeout: float) -> Any:
        """Call a transaction function. Only an async one can be cancelled at the timeout."""
        value = function()
        if inspect.iscoroutine(value):
            value.close()
            raise TypeError("the transaction function is async: use Client.arun")
        return value

    async def call_back(self, callback: Callback, variables: contextvars.Context) -> None:
        if inspect.isawaitable(value := variables.run(callback)):
            variables.run(asyncio.run, wait_for(value))

    async def shield(self, step: Step[T]) -> T:
        """Run a step to its end. A cancellation ends only the waiting."""
        return await step

    async def wait(self, step: Step[T], seconds: float) -> T | None:
        """Return the result of a step, or None after some seconds. The step then goes on."""
        results: list[T] = []
        run = contextvars.copy_context().run
        thread = threading.Thread(target=lambda: results.append(run(drive, step)), name="concordat", daemon=True)
        thread.start()
        thread.join(seconds)
        return results[0] if results else None

    def spawn(self, step: Step[None]) -> None:
        """Run a step in the background. The interpreter waits for it before it exits."""
        threading.Thread(target=_then_clean_up, args=[lambda: drive(step)], name="concordat", daemon=False).start()

    def later(self, seconds: float, step: Callable[[], Step[None]]) -> threading.Timer:
        timer = threading.Timer(seconds, lambda: drive(step()))
        timer.daemon = True
        timer.start()
        return timer


class Asyncio:
    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def block(self, function: Callable[[], T]) -> T:
        return await self.loop.run_in_executor(_executor(os.getpid()), contextvars.copy_context().run, function)

    def is_current(self) -> bool:
        try:
            return asyncio.get_running_loop() is self.loop
        except RuntimeError:
            return False

    async def until(self, future: Future[None], seconds: float) -> None:
        if not future.done():
            await asyncio.wait([asyncio.wrap_future(future)], timeout=seconds)

    async def delegate(self, other: Runtime, step: Step[T]) -> T:
        if isinstance(other, Asyncio) and other.is_current():
            return await step
        return await self.block(lambda: drive(Threads().delegate(other, step)))

    async def call(self, function: Callable[[], Any], timeout: float) -> Any:
        # asyncio.wait_for can lose a cancellation before Python 3.12, and the run would then commit.
        task = asyncio.ensure_future(function())
        try:
            done, _ = await asyncio.wait([task], timeout=timeout)
        finally:
            if task.cancel():
                await asyncio.wait([task])
        if not done and task.cancelled():
            raise TimeoutError("the transaction function was cancelled at the timeout")
        return task.result()

    async def call_back(self, callback: Callback, variables: contextvars.Context) -> None:
        if inspect.iscoroutinefunction(callback):
            value: object = callback()
        else:
            value = await self.block(lambda: variables.run(_then_clean_up, callback))
        if inspect.isawaitable(value):
            await variables.run(self.spawn, wait_for(value))

    async def shield(self, step: Step[T]) -> T:
        return await asyncio.shield(self.spawn(step))

    async def wait(self, step: Step[T], seconds: float) -> T | None:
        done, _ = await asyncio.wait([self.spawn(step)], timeout=seconds)
        return done.pop().result() if done else None

    def spawn(self, step: Step[T]) -> asyncio.Task[T]:
        task = self.loop.create_task(step)
        _tasks.add(task)
        task.add_done_callback(_tasks.discard)
        return task

    def later(self, seconds: float, step: Callable[[], Step[None]]) -> asyncio.TimerHandle:
        return self.loop.call_later(seconds, lambda: self.spawn(step()))


Runtime = Threads | Asyncio


class Backoff:
    """Pauses that grow from 10 ms. The deadline is a time of time.monotonic.

    By default they grow slowly, so that a caller does not sleep long past the end of an election.
    """

    def __init__(self, runtime: Runtime, deadline: float, longest: float = MAX_PAUSE, factor: float = 1.25) -> None:
        self._runtime, self._deadline, self._longest, self._next = runtime, deadline, longest, 0.01
        self._factor = factor

    async def pause(self) -> bool:
        """Return False at once if there is no time for another try."""
        if time.monotonic() + self._next >= self._deadline:
            return False
        await self._runtime.sleep(self._next)
        self._next = min(self._factor * self._next, self._longest)
        return True
