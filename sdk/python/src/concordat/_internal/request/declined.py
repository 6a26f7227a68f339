"""Keeps a run from committing without a write that a handler committed before it declined a call (L19).

A handler may record a declined card, commit, and respond with 402. Without a transaction, the record stays. In one, it
is rolled back with the request. The service reports what it has discarded. The services in between pass that on, and
only the caller fails, because only the caller knows whether the run is meant to commit.
"""

from ..wire.problem import Problem
from ..wire.response import ReceiptsHeader
from .request import Request


async def has_committed_write(request: Request) -> bool:
    """Return whether the handler has committed a write, or made a call that wrote. Call this before the rollback."""
    if request.state.failure:
        return False
    if request.wrote_elsewhere:
        return True
    return any([await each.branch.run(each.has_committed_write) for each in list(request.schedulers.values())])


def note_omission(request: Request, source: str, status: int, outcome: ReceiptsHeader) -> None:
    """Record a write that the called service, or one further downstream, has discarded by declining a call."""
    declined = outcome.discarded and 400 <= status < 500
    _omit(request, outcome.omitted or (f"{source}: {status}" if declined else ""))


def note_dropped_write(request: Request, source: str, status: int) -> None:
    """Handle a call that wrote before a redirect, and whose final status has discarded that write."""
    if 400 <= status < 500 and not request.state.failure:  # a conflict must stay retryable
        _omit(request, f"{source}: {status} after a redirect")


def _omit(request: Request, call: str) -> None:
    if request.omitted or not call:
        return

    request.omitted = call
    if request.is_caller:
        problem = Problem(
            "write-before-decline",
            "a service committed a write and then declined the call, so the transaction would commit without that "
            f"write ({call}): raise an error after that response, or make the handler roll back before it declines. "
            "If the write may be lost, give its route the option to discard declined writes (in Python: "
            "discard_declined_writes). If the handler wrote and then redirected, do not follow the "
            "redirect",
        )
        request.state.before_vote.append(lambda: request.state.forbid(problem))
