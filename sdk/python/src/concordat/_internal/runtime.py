"""Lets the same protocol code run on both blocking threads and asyncio.

The protocol logic is written once, as coroutines that do all their waiting through a Runtime. The Asyncio runtime
suspends them as usual. The Threads runtime blocks instead of suspending, so ``drive`` can run the same coroutines
without an event loop.
"""

import asyncio
import contextvars
import functools
import inspect
import itertools
import os
import threading
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Coroutine
from concurrent import futures
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, cast

# A coroutine that does all its waiting through a Runtime.
type Step[T] = Coroutine[Any, Any, T]
Callback = Callable[[], object]

# The longest delay between retries, in seconds. The Backoff class gives up rather than sleep past a deadline, so a
# request may be abandoned up to MAX_PAUSE seconds early.
MAX_PAUSE = 0.5

# Functions to call after application callbacks have run on one of the library's threads. For example, the Django
# adapter registers one that closes the thread's expired database connections.
thread_cleanups: list[Callable[[], object]] = []

_tasks: set[asyncio.Task[Any]] = set()  # the loop keeps only weak references


@functools.cache
def _executor(process: int) -> ThreadPoolExecutor:
    """Return the thread pool for a process id. Each process needs its own, because threads do not survive a fork.

    The work submitted here releases connections and locks. The event loop's default executor is unsuitable, because
    this work could be queued behind jobs that are waiting for those same resources. Threads are started on demand.
    """
    return ThreadPoolExecutor(max_workers=4096, thread_name_prefix="concordat")


def drive[T](step: Step[T]) -> T:
    """Run a coroutine that never suspends, and return its result."""
    try:
        step.send(None)
    except StopIteration as stop:
        return cast(T, stop.value)
    raise AssertionError("a blocking step has suspended [internal-error]")


def _then_clean_up[T](function: Callable[[], T]) -> T:
    try:
        return function()
    finally:
        for cleanup in thread_cleanups:
            cleanup()


async def wait_for[T](awaitable: Awaitable[T]) -> T:
    """Wrap any awaitable in a coroutine, for asyncio functions that accept only coroutines."""
    return await awaitable


async def resolve(value: Any) -> Any:
    """Return the result of an adapter's function, which may be async."""
    return await value if inspect.isawaitable(value) else value


class WaitQueue:
    """A fair semaphore for threads and tasks. Pair every ``join`` with a ``leave``, even if the wait times out."""

    def __init__(self) -> None:
        self._mutex = threading.Lock()
        # The members in order of arrival, each with the limit that it passed to ``join``.
        self._members: OrderedDict[Future[None], int] = OrderedDict()
        self._most_slots = 0

    def join(self, slots: int = 1) -> Future[None]:
        """Join the queue. The returned future completes once fewer than ``slots`` members are ahead of it."""
        entry: Future[None] = Future()
        with self._mutex:
            self._members[entry] = slots
            self._most_slots = max(self._most_slots, slots)
            self._admit()
        return entry

    def leave(self, entry: Future[None]) -> None:
        with self._mutex:
            self._members.pop(entry, None)
            self._admit()

    def _admit(self) -> None:
        for ahead, (entry, slots) in enumerate(itertools.islice(self._members.items(), self._most_slots)):
            if ahead < slots and not entry.done():
                entry.set_result(None)


class Threads:
    """The runtime for synchronous code. Its methods block the calling thread and never suspend."""

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251

    async def block[T](self, function: Callable[[], T]) -> T:
        """Call a blocking function."""
        return function()

    async def until(self, future: Future[None], seconds: float) -> None:
        """Wait at most ``seconds`` for the future to complete."""
        futures.wait([future], seconds)

    async def delegate[T](self, other: Runtime, step: Step[T]) -> T:
        """Run a coroutine that was created for the runtime ``other``.

        For example, a synchronous handler may have called a service with an async HTTP client. The request that later
        ends that service's hold uses the same client, so it must run on an event loop.
        """
        if isinstance(other, Threads):
            return await step
        if other.loop.is_running() and not other.is_current():
            return asyncio.run_coroutine_threadsafe(step, other.loop).result()
        # The original event loop is unavailable, typically because the handler made its call with asyncio.run, which
        # closes the loop on return. Start a new one.
        return asyncio.run(step)

    async def call(self, function: Callable[[], Any], timeout: float) -> Any:
        """Call a transaction function. The timeout is ignored, because only async functions can be cancelled."""
        value = function()
        if inspect.iscoroutine(value):
            value.close()
            raise TypeError("the transaction function is async: use Client.arun [wrong-context]")
        return value

    async def call_back(self, callback: Callback, variables: contextvars.Context) -> None:
        """Run an application callback, which may be async, with the given context variables."""
        if inspect.isawaitable(value := variables.run(callback)):
            variables.run(asyncio.run, wait_for(value))

    async def shield[T](self, step: Step[T]) -> T:
        """Run a coroutine to completion, even if the code that awaits it is cancelled."""
        return await step

    async def wait[T](self, step: Step[T], seconds: float) -> T | None:
        """Wait at most ``seconds`` for a coroutine's result. On timeout, return None and leave it running."""
        results: list[T] = []
        run = contextvars.copy_context().run
        thread = threading.Thread(target=lambda: results.append(run(drive, step)), name="concordat", daemon=True)
        thread.start()
        thread.join(seconds)
        return results[0] if results else None

    def spawn(self, step: Step[None]) -> None:
        """Run a coroutine on a background thread, which the interpreter waits for before exiting."""
        threading.Thread(target=_then_clean_up, args=[lambda: drive(step)], name="concordat", daemon=False).start()

    def later(self, seconds: float, step: Callable[[], Step[None]]) -> threading.Timer:
        """Schedule a coroutine function to run after ``seconds``. The result has a ``cancel`` method."""
        timer = threading.Timer(seconds, lambda: drive(step()))
        timer.daemon = True
        timer.start()
        return timer


class Asyncio:
    """The runtime for code on an asyncio event loop. The methods are documented in Threads."""

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def block[T](self, function: Callable[[], T]) -> T:
        return await self.loop.run_in_executor(_executor(os.getpid()), contextvars.copy_context().run, function)

    def is_current(self) -> bool:
        try:
            return asyncio.get_running_loop() is self.loop
        except RuntimeError:
            return False

    async def until(self, future: Future[None], seconds: float) -> None:
        if not future.done():
            await asyncio.wait([asyncio.wrap_future(future)], timeout=seconds)

    async def delegate[T](self, other: Runtime, step: Step[T]) -> T:
        if isinstance(other, Asyncio) and other.is_current():
            return await step
        return await self.block(lambda: drive(Threads().delegate(other, step)))

    async def call(self, function: Callable[[], Any], timeout: float) -> Any:
        # With asyncio.timeout or wait_for, a function that swallows its caller's cancellation would let the run commit.
        task = asyncio.ensure_future(function())
        try:
            done, _ = await asyncio.wait([task], timeout=timeout)
        finally:
            if task.cancel():
                await asyncio.wait([task])
        if not done and task.cancelled():
            raise TimeoutError("the transaction function was cancelled at the timeout [transaction-timeout]")
        return task.result()

    async def call_back(self, callback: Callback, variables: contextvars.Context) -> None:
        if inspect.iscoroutinefunction(callback):
            value: object = callback()
        else:
            value = await self.block(lambda: variables.run(_then_clean_up, callback))
        if inspect.isawaitable(value):
            await variables.run(self.spawn, wait_for(value))

    async def shield[T](self, step: Step[T]) -> T:
        return await asyncio.shield(self.spawn(step))

    async def wait[T](self, step: Step[T], seconds: float) -> T | None:
        done, _ = await asyncio.wait([self.spawn(step)], timeout=seconds)
        return done.pop().result() if done else None

    def spawn[T](self, step: Step[T]) -> asyncio.Task[T]:
        task = self.loop.create_task(step)
        _tasks.add(task)
        task.add_done_callback(_tasks.discard)
        return task

    def later(self, seconds: float, step: Callable[[], Step[None]]) -> asyncio.TimerHandle:
        return self.loop.call_later(seconds, lambda: self.spawn(step()))


Runtime = Threads | Asyncio


class Backoff:
    """Exponential backoff that starts at 10 ms. The deadline is a ``time.monotonic()`` value.

    The default growth factor is small, so that a caller does not sleep long past the end of a leader election.
    """

    def __init__(self, runtime: Runtime, deadline: float, longest: float = MAX_PAUSE, factor: float = 1.25) -> None:
        self._runtime = runtime
        self._deadline = deadline
        self._longest = longest
        self._next = 0.01
        self._factor = factor

    def skip_to_longest(self) -> None:
        self._next = self._longest

    async def pause(self) -> bool:
        """Sleep and return True, or return False immediately if the sleep would reach the deadline."""
        if time.monotonic() + self._next >= self._deadline:
            return False
        await self._runtime.sleep(self._next)
        self._next = min(self._factor * self._next, self._longest)
        return True
