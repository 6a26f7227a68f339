"""The holds of one service in one process, and the threads that they need (H4 and H7)."""

from __future__ import annotations

import atexit
import functools
import os
import threading
from concurrent.futures import Future

from ._callbacks import PendingCallback, run_callbacks
from ._headers import TransactionHeader, random_name
from ._hold import Hold
from ._relay import Relay
from ._request import Request
from ._runtime import Runtime, Step, Threads, drive


class ThreadBudget:
    """Keeps one of the server's threads free.

    If all of them waited for a row that a hold has locked, the call that would unlock it could not enter.
    """

    def __init__(self) -> None:
        self._mutex = threading.Lock()
        self._holds: set[object] = set()  # each reserves a thread until it ends
        self._requests: set[object] = set()  # the other requests of runs

    def admit_hold(self, key: object, threads: float) -> bool:
        with self._mutex:
            if admitted := self._has_room(threads):
                self._holds.add(key)
        return admitted

    def admit_request(self, key: object, threads: float, other_worker_holds: bool) -> bool:
        with self._mutex:
            if admitted := self._has_room(threads) or not (self._holds or other_worker_holds):
                self._requests.add(key)
        return admitted

    def release(self, key: object) -> None:
        with self._mutex:
            self._holds.discard(key)
            self._requests.discard(key)

    def _has_room(self, threads: float) -> bool:
        return len(self._holds) + len(self._requests) + 1 < threads


@functools.cache
def _budget(process: int) -> ThreadBudget:
    """All services of a process share the server's threads."""
    return ThreadBudget()


class Holder:
    """It is created at the first request of a run, because a server may fork after it has loaded the application."""

    def __init__(self, service_name: str, ordinal: int) -> None:
        self.service_name = service_name
        self.name = random_name(16)
        self.budget = _budget(os.getpid())
        self.relay = Relay((service_name, ordinal), self.name)
        self.open_callbacks: set[Future[None]] = set()
        self._holds: set[Hold] = set()
        self._exiting = False
        atexit.register(self._exit, os.getpid())

    def begin(self, request: Request, budget_key: object, max_holds: int | None) -> None:
        def remove(hold: Hold) -> None:
            self._holds.discard(hold)
            self.budget.release(budget_key)

        request.hold = Hold(request, max_holds, self, remove)
        self._holds.add(request.hold)

    def find(self, header: TransactionHeader, step: str) -> Hold | None:
        of_run = (hold for hold in list(self._holds) if (hold.first.id, hold.first.run) == (header.id, header.run))
        return next((hold for hold in of_run if step in hold.issued), None)

    def spawn_callbacks(self, runtime: Runtime, step: Step[None]) -> Future[None]:
        """Run a step that ends with callbacks in the background. A graceful stop waits for it."""
        done: Future[None] = Future()
        done.set_running_or_notify_cancel()  # those who wait cannot cancel it
        self.open_callbacks.add(done)
        done.add_done_callback(self.open_callbacks.discard)

        async def run() -> None:
            try:
                await step
            finally:
                done.set_result(None)

        if self._exiting:  # the interpreter waits for no further thread
            drive(run())
        else:
            runtime.spawn(run())
        return done

    def report_rollback(self, request: Request, callbacks: list[PendingCallback]) -> Future[None] | None:
        """Run the callbacks of work that the service has rolled back itself, if any is for that case."""
        if not any(callback.on_rollback for callback in callbacks):
            return None
        return self.spawn_callbacks(request.runtime, run_callbacks(callbacks, committed=False, id=request.id))

    async def stop(self) -> None:
        self.relay.close()
        for hold in list(self._holds):
            await hold.end()

    def _exit(self, process: int) -> None:
        """WSGI has no event for a graceful stop."""
        if process != os.getpid():  # a child must not touch its parent's connections
            return

        self._exiting = True
        self.relay.close()
        for hold in list(self._holds):
            if isinstance(hold.first.runtime, Threads):  # an event loop is closed by now
                drive(hold.end())
