"""Runs an operation on several branches concurrently, so that a request waits only for its slowest database.

A request has one branch in each database that it used, and must prepare, commit or roll back all of them. Branches with
asyncio drivers run as tasks. Branches with blocking drivers are offered to worker threads, and the calling thread
handles any that no worker has started.
"""

import asyncio
import threading
from collections.abc import Callable, Iterable, Sequence
from typing import cast

from .. import workers
from ..runtime import Runtime
from .branch import Branch

BranchStep = Callable[[Branch], None]


async def run_concurrently(runtime: Runtime, branches: Sequence[Branch], step: BranchStep) -> None:
    """Run ``step`` on every branch, wait for all of them, and then raise the first error, if any.

    A cancellation or a repeated signal can make this function exit while ``step`` is still running. ``step`` must
    therefore hold the branch's lock, so that cleanup code cannot use the connection at the same time.
    """
    if len(branches) < 2 or any(branch.is_bound_to_thread for branch in branches):
        for branch in branches:
            await branch.run(step, branch)
        return

    waits = [branch.run(step, branch) for branch in branches if not branch.database.blocks]
    if jobs := [_Job(branch, step) for branch in branches if branch.database.blocks]:
        waits.append(runtime.block(lambda: _share_with_workers(jobs)))

    if len(waits) == 1:  # only blocking drivers: avoid gather(), because there may be no event loop
        await waits[0]
    else:
        _raise_first(await asyncio.gather(*waits, return_exceptions=True))


def _share_with_workers(jobs: list[_Job]) -> None:
    """Run all jobs. This thread works from the front of the list, and any free workers from the back.

    Offering a job does not guarantee that a worker takes it, so this thread calls ``run`` on every job. For a job that
    a worker has started, that call just waits.
    """
    try:
        for job in reversed(jobs[1:]):
            workers.offer(job.run_unless_busy)
        for job in jobs:
            job.run()
    except BaseException:  # raised by a signal handler or a gevent timeout
        # Finish every job before propagating the exception, so that no connection is released while still in use.
        for job in jobs:
            job.run()
        raise

    _raise_first([job.error for job in jobs])


def _raise_first(errors: Iterable[BaseException | None]) -> None:
    for error in errors:
        if error is not None:
            raise error


class _Job:
    """An operation on a branch with a blocking driver. The first thread to arrive runs it, and later threads wait."""

    def __init__(self, branch: Branch, step: BranchStep) -> None:
        self._branch = branch
        self._step = step
        self._running = threading.Lock()
        self._started = False
        self.error: BaseException | None = None

    def run(self) -> None:
        with self._running:
            if self._started:
                return
            self._started = True

            try:
                self._step(self._branch)
            except BaseException as error:
                self.error = error

    def run_unless_busy(self) -> None:
        """Run the job unless the branch is locked.

        The request's own thread may be holding the lock, for example during an unfinished COPY. A worker would then
        wait for the lock while that thread waited for the worker. The lock is reentrant, so leaving the job to the
        request's thread avoids this deadlock.
        """
        lock = cast("threading.RLock", self._branch.lock)
        if lock.acquire(blocking=False):
            lock.release()
            self.run()
