"""The registry of one service's holds in one process (H4).

A *hold* is a set of database transactions that a service keeps open between the calls of one run. Each response carries
a *ticket*, which names this process and the call just completed (the *step*). The next call presents the ticket, and
the registry finds the hold. The registry also tracks the service's background callbacks, so that a graceful shutdown
can wait for them.
"""

import atexit
import functools
import os
from concurrent.futures import Future

from ..branch.scope import RunState
from ..runtime import Runtime, Step, Threads, drive
from ..wire.names import random_name
from ..wire.signing import TransactionHeader
from .hold import Abandon, Hold
from .limits import budget_of
from .pending import PendingCallback, run_callbacks
from .relay import Relay


class Holder:
    """Owns the holds of this process, under a random name that appears in their tickets.

    It is created on the first transactional request, because a server may fork after loading the application, and each
    worker process needs its own name.
    """

    def __init__(self, service_name: str, ordinal: int) -> None:
        """``ordinal`` distinguishes this service from others with the same name in the same process."""
        self.service_name = service_name
        self.name = random_name(16)
        # Counts the server's busy threads, so that one always stays free for calls to existing holds.
        self.budget = budget_of(os.getpid())
        # Forwards a call to the worker process that owns its hold, because any worker may receive the call.
        self.relay = Relay((service_name, ordinal), self.name)
        # One future for each group of callbacks that is still waiting for an outcome, or running.
        self.open_callbacks: set[Future[None]] = set()
        self._holds: set[Hold] = set()
        self._exiting = False
        atexit.register(self._exit, os.getpid())

    def begin(self, state: RunState, abandon: Abandon, budget_key: object, max_holds: int | None) -> Hold:
        """Create and register a hold when its first call arrives.

        ``abandon`` rolls that call back if the hold ends while the handler is running. ``budget_key`` identifies the
        thread that was reserved for the hold in ``budget``. The reservation is released when the hold ends.
        """

        def remove(hold: Hold) -> None:
            self._holds.discard(hold)
            self.budget.release(budget_key)

        hold = Hold(state, abandon, max_holds, functools.partial(self.report_rollback, state), remove)
        self._holds.add(hold)
        return hold

    def find(self, header: TransactionHeader, step: str) -> Hold | None:
        """Return the hold that issued a ticket for ``step`` in the header's run, or None if that hold has ended."""
        same_run = (hold for hold in list(self._holds) if (hold.first.id, hold.first.run) == (header.id, header.run))
        return next((hold for hold in same_run if step in hold.issued), None)

    def spawn_callbacks(self, runtime: Runtime, step: Step[None]) -> Future[None]:
        """Start a background coroutine that runs callbacks. A graceful shutdown waits for the returned future."""
        done: Future[None] = Future()
        done.set_running_or_notify_cancel()  # prevents waiters from cancelling the future
        self.open_callbacks.add(done)
        done.add_done_callback(self.open_callbacks.discard)

        async def run() -> None:
            try:
                await step
            finally:
                done.set_result(None)

        if self._exiting:  # run inline, because an exiting interpreter does not wait for new threads
            drive(run())
        else:
            runtime.spawn(run())
        return done

    def report_rollback(self, state: RunState, callbacks: list[PendingCallback]) -> Future[None] | None:
        """Run the rollback callbacks, if there are any, for work that the service itself has rolled back."""
        if not any(callback.on_rollback for callback in callbacks):
            return None
        return self.spawn_callbacks(state.runtime, run_callbacks(callbacks, committed=False, id=state.id))

    async def stop(self) -> None:
        """Stop accepting forwarded calls, and roll back all holds."""
        self.relay.close()
        for hold in list(self._holds):
            await hold.end()

    def _exit(self, process: int) -> None:
        """End the holds at interpreter exit, because WSGI has no shutdown event."""
        if process != os.getpid():  # a forked child inherits this hook, but must not touch its parent's connections
            return

        self._exiting = True
        self.relay.close()
        for hold in list(self._holds):
            if isinstance(hold.first.runtime, Threads):  # skip asyncio holds, whose event loop is already closed
                drive(hold.end())
