"""The caller: it runs a function, and commits what that has prepared."""

from __future__ import annotations

import enum
import functools
import inspect
import json
import os
import random
import re
import secrets
import string
import sys
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any, Generic, ParamSpec, TypeVar, cast, overload

from ._cluster import Cluster, Json, Node, Status, StrPath, Tries
from ._errors import (
    AbortedError,
    AlreadyCommittedError,
    ClusterError,
    ConflictError,
    Error,
    RunTimeoutError,
    SecondCallError,
    UnknownOutcomeError,
)
from ._request import ID, MAX_TIMEOUT, Request, bound, current
from ._runtime import Asyncio, Backoff, Runtime, Threads, drive

P = ParamSpec("P")
T = TypeVar("T")


class Outcome(enum.Enum):
    COMMIT = "COMMIT"
    ABORT = "ABORT"
    UNDECIDED = "UNDECIDED"


@dataclass(frozen=True)
class Result(Generic[T]):
    """A committed transaction."""

    value: T
    """What the function has returned."""
    id: str
    pending: Sequence[str] = ()
    """The participants that have yet to apply the commit. Until then, a read there may not see it."""
    results: Mapping[str, Any] = field(default_factory=dict)
    """What each participant has returned for its payload. A result that is not JSON is a string in base64."""


class Client:
    """A connection to a cluster, which threads and event loops can share. Durations are seconds.

    Without ``nodes``, the variables CONCORDAT_HTTP_NODES, CONCORDAT_CREDENTIALS, CONCORDAT_TOKEN and CONCORDAT_CA
    give what the arguments do not.

    Args:
        nodes: The URLs of the nodes' HTTP interfaces.
        credentials: A PEM file with certificate, CAs and key, or a directory with tls.crt, tls.key and ca.crt.
        token: A bearer token, instead of credentials.
        ca: A PEM file with the CAs to trust. The default is those of the credentials, or else the system's.
    """

    def __init__(
        self,
        nodes: Sequence[str] | None = None,
        *,
        credentials: StrPath | None = None,
        token: str | None = None,
        ca: StrPath | None = None,
    ) -> None:
        if nodes is None:
            nodes = os.environ.get("CONCORDAT_HTTP_NODES", "").replace(",", " ").split()
            credentials = credentials or os.environ.get("CONCORDAT_CREDENTIALS")
            token = token or os.environ.get("CONCORDAT_TOKEN")
            ca = ca or os.environ.get("CONCORDAT_CA")
        if not nodes or isinstance(nodes, str):
            raise ValueError("set CONCORDAT_HTTP_NODES, or pass a list of the nodes' URLs")
        for path in filter(None, [credentials, ca]):
            os.stat(path)  # a wrong path would otherwise look like an unreachable cluster
        self._cluster = Cluster([Node(url, credentials, token, ca) for url in nodes])
        self._parallel_until = 0.0

    def close(self) -> None:
        """Close the idle connections."""
        for node in self._cluster.nodes:
            node.close()

    def run(
        self, function: Callable[[], T], *, id: str | None = None, timeout: float = 10, deadline: float = 30
    ) -> Result[T]:
        """Run a function as a transaction, and commit unless it raises. Inside a run, join that run.

        The function runs again after a conflict, so give effects outside the databases to ``after_commit``.

        Args:
            function: It must begin and commit its local transactions itself.
            id: A chosen id, which commits at most once: 1 to 48 of [A-Za-z0-9._-].
            timeout: The time for one run, at most 60.
            deadline: The time for all runs and the commit.

        Raises:
            UnknownOutcomeError: The transaction may have committed. After any other error, this call has not.
        """
        return drive(_Transaction(self, Threads(), id, timeout, deadline).run(function))

    async def arun(
        self, function: Callable[[], Awaitable[T]], *, id: str | None = None, timeout: float = 10, deadline: float = 30
    ) -> Result[T]:
        """Like ``run``, for an async function. A cancellation rolls back, unless the commit has been requested."""
        return await _Transaction(self, Asyncio(), id, timeout, deadline).run(function)

    def submit(self, payloads: Mapping[str, object], *, id: str | None = None, deadline: float = 30) -> Result[None]:
        """Commit one JSON payload for each participant. Repeating it with its id returns the first outcome."""
        return drive(_Transaction(self, Threads(), id, MAX_TIMEOUT, deadline).submit(payloads))

    async def asubmit(
        self, payloads: Mapping[str, object], *, id: str | None = None, deadline: float = 30
    ) -> Result[None]:
        """Like ``submit``."""
        return await _Transaction(self, Asyncio(), id, MAX_TIMEOUT, deadline).submit(payloads)

    def get(self, id: str, *, deadline: float = 30) -> Outcome:
        """Return the outcome of a transaction. An unknown id is a ClusterError with the reason NOT_FOUND."""
        return drive(_Transaction(self, Threads(), id, MAX_TIMEOUT, deadline).get(id))

    async def aget(self, id: str, *, deadline: float = 30) -> Outcome:
        """Like ``get``."""
        return await _Transaction(self, Asyncio(), id, MAX_TIMEOUT, deadline).get(id)


@functools.cache
def default_client() -> Client:
    """Return the one client that the CONCORDAT_* variables configure."""
    return Client()


@overload
def transaction(function: Callable[P, T], /) -> Callable[P, T]: ...
@overload
def transaction(
    *, client: Client | None = None, timeout: float = 10, deadline: float = 30
) -> Callable[[Callable[P, T]], Callable[P, T]]: ...
def transaction(
    function: Callable[..., Any] | None = None,
    /,
    *,
    client: Client | None = None,
    timeout: float = 10,
    deadline: float = 30,
) -> Callable[..., Any]:
    """Decorate a function, sync or async, so that each call is a transaction: see ``Client.run``.

    This is no ``with`` block, because a block cannot run again after a conflict.
    """
    if function is None:
        return functools.partial(transaction, client=client, timeout=timeout, deadline=deadline)
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise TypeError("the body of a generator would run after the commit: return a list")

    async def call(runtime: Runtime, work: Callable[[], Any]) -> Any:
        if request := current():  # a service that joins needs no client
            return await _join(request, runtime, work)
        return (await _Transaction(client or default_client(), runtime, None, timeout, deadline).run(work)).value

    @functools.wraps(function)
    def blocking(*args: Any, **kwargs: Any) -> Any:
        return drive(call(Threads(), functools.partial(function, *args, **kwargs)))

    @functools.wraps(function)
    async def asynchronous(*args: Any, **kwargs: Any) -> Any:
        return await call(Asyncio(), functools.partial(function, *args, **kwargs))

    return asynchronous if inspect.iscoroutinefunction(function) else blocking


async def _join(request: Request, runtime: Runtime, function: Callable[[], Any]) -> Any:
    request.check()
    try:
        return await runtime.call(function, request.remaining())
    except BaseException as error:
        request.forbid(f"a transaction function inside the run has failed: {error!r}", error)
        raise


def _random(alphabet: str, length: int) -> str:
    return "".join(secrets.choice(alphabet) for _ in range(length))


def _participant(receipt: str) -> str:
    return receipt.partition("=")[0]


def _aborted(id: str, answer: Json) -> AbortedError:
    reason = answer.get("reason") or {}
    code, participant = reason.get("code", ""), reason.get("participant", "")
    message = f"transaction {id} was aborted by {participant or 'the cluster'} ({code}): {reason.get('message', '')}"
    return AbortedError(message, id, code, participant)


def _outcome(id: str, answer: Json) -> Outcome:
    heuristic = answer.get("heuristic", "HEURISTIC_NONE")
    if heuristic != "HEURISTIC_NONE":
        advice = "a branch was lost or settled by hand, so an operator must check the data"
        raise UnknownOutcomeError(f"transaction {id} has the outcome {heuristic}: {advice}", id, heuristic)
    return Outcome(answer["outcome"]) if answer.get("outcome") in ("COMMIT", "ABORT") else Outcome.UNDECIDED


class _AgainError(Exception):
    """The run is rolled back, and the next one may succeed."""

    def __init__(self, error: Error) -> None:
        self.error = error


class _Run(Request):
    def __init__(self, transaction: _Transaction, status: Status, first: bool) -> None:
        left = transaction.deadline - time.monotonic()
        self.cut_short = left < transaction.timeout
        limit = "the deadline" if self.cut_short else f"its timeout of {transaction.timeout:g} s"
        super().__init__(
            transaction.runtime,
            transaction.chosen_id or transaction.new_id(status),
            _random(string.ascii_letters + string.digits, 15),
            min(left, transaction.timeout),
            f"{limit}: raise the option {'deadline' if self.cut_short else 'timeout'}, or do less",
        )
        self.since: str = status.body["index"]
        self.payloads: list[Json] = []
        self.cancelled = False
        self._transaction = transaction
        self._first = first

    def lock_timeout(self, first: bool) -> float:
        now = time.monotonic()
        if first and self._first and now > self._transaction.client._parallel_until:
            return (self.expires - self.started) / 4
        return self.brief_wait(now - self._transaction.started)

    def noticed_parallel_calls(self) -> None:
        self._transaction.client._parallel_until = time.monotonic() + 10

    def add_payload(self, participant: str, payload: object) -> None:
        self.payloads.append(_branch(participant, payload))


def _branch(participant: str, payload: object) -> Json:
    # The copy fails now if the payload is not JSON, and stays the same for all tries.
    return {"participant": participant, "payload": json.loads(json.dumps(payload, allow_nan=False))}


class _Transaction:
    """One call of a client's method, over all its runs."""

    def __init__(self, client: Client, runtime: Runtime, id: str | None, timeout: float, deadline: float) -> None:
        if id is not None and not re.fullmatch(ID, id):
            raise ValueError(f"the id {id!r} is not 1 to 48 of [A-Za-z0-9._-], with more than dots")
        if not 0 < timeout <= MAX_TIMEOUT or deadline <= 0:
            raise ValueError(f"timeout and deadline must be above 0, and timeout at most {MAX_TIMEOUT:g} seconds")
        self.client = client
        self.cluster = client._cluster
        self.runtime = runtime
        self.chosen_id = id
        self.timeout = timeout
        self.started = time.monotonic()
        self.deadline = self.started + deadline
        self._repeated_calls = 0

    def new_id(self, status: Status) -> str:
        return f"{status.body.get('id_prefix', '')}{_random(string.ascii_lowercase + string.digits, 20)}"

    async def get(self, id: str) -> Outcome:
        await self.cluster.admit(self.runtime, self.deadline)
        return _outcome(id, await self.cluster.call(self.runtime, id, f"/{id}", None, self.deadline))

    async def submit(self, payloads: Mapping[str, object]) -> Result[None]:
        if request := current():
            raise Error("submit would commit apart from the run: use add_payload, or concordat.local()", request.id)
        branches = [_branch(participant, payload) for participant, payload in payloads.items()]

        async def once(status: Status, last: Error | None) -> Result[None]:
            id, tries = self.chosen_id or self.new_id(status), Tries()
            try:
                answer = await self._submit(id, {"since": status.body["index"], "branches": branches}, tries)
            except ClusterError as error:
                raise (self._unknown(error) if tries.unanswered else error) from error.__cause__
            return self._result(id, answer)

        return await self._repeat(once)

    async def run(self, function: Callable[[], Any]) -> Result[Any]:
        if request := current():
            if self.chosen_id:
                raise Error("a transaction inside a run joins it, and cannot choose the id", request.id)
            return Result(await _join(request, self.runtime, function), request.id)
        settings = getattr(sys.modules.get("django.conf"), "settings", None)
        if settings is not None and settings.configured and "concordat.django" not in sys.modules:
            raise Error('Django\'s ORM would commit alone: add "concordat.django" to INSTALLED_APPS')
        return await self._repeat(functools.partial(self._run_once, function))

    async def _repeat(self, once: Callable[[Status, Error | None], Awaitable[Result[T]]]) -> Result[T]:
        last, conflicts = None, 0
        while True:
            status = await self.cluster.admit(self.runtime, self.deadline)
            prefix = status.body.get("id_prefix", "")
            if self.chosen_id and not self.chosen_id.startswith(prefix):
                raise ValueError(f"the id {self.chosen_id!r} must start with {prefix!r}, the prefix of this client")
            try:
                return await once(status, last)
            except _AgainError as again:
                last = again.error
            conflicts += isinstance(last, ConflictError)
            pause = random.uniform(0, min(0.125 * 2 ** min(conflicts, 4), 2))
            if time.monotonic() + pause >= self.deadline:
                raise last
            await self.runtime.sleep(pause)

    async def _run_once(self, function: Callable[[], Any], status: Status, last: Error | None) -> Result[Any]:
        if self.chosen_id:
            await self._await_unused(self.chosen_id)
        run = _Run(self, status, first=last is None)
        value, raised = None, None
        try:
            with bound(run):
                value = await self.runtime.call(function, run.remaining())
        except BaseException as error:
            raised = error
        try:
            result = await self.runtime.shield(self._end(run, succeeded=raised is None))
        except BaseException:
            run.cancelled = True
            raise
        if result:
            return replace(result, value=value)
        if raised and not (run.failure and isinstance(raised, Exception)):
            raise raised
        assert run.failure
        failure = run.failure.error(run.id)
        if raised:
            same = type(raised) is type(failure) and str(raised) == str(failure)
            failure.__cause__ = raised.__cause__ if same else raised
        if isinstance(failure, RunTimeoutError) and run.cut_short and last:
            raise last
        if isinstance(failure, SecondCallError) and run.failure.participant not in map(_participant, run.receipts):
            self._repeated_calls += 1  # L3
            if self._repeated_calls <= 3:
                raise _AgainError(failure)
        raise _AgainError(failure) if isinstance(failure, ConflictError) else failure

    async def _await_unused(self, id: str) -> None:
        """L10."""
        backoff = Backoff(self.runtime, self.deadline)
        while True:
            try:
                answer = await self.cluster.call(self.runtime, id, f"/{id}", None, self.deadline)
            except ClusterError as error:
                if error.reason not in ("NOT_FOUND", "MAY_HAVE_COMMITTED"):
                    raise
                if not error.details.get("prepared_at"):
                    return
                answer = {}
            if _outcome(id, answer) is Outcome.COMMIT:
                raise AlreadyCommittedError(f"transaction {id} has been committed before", id)
            if _outcome(id, answer) is Outcome.ABORT:
                raise _aborted(id, answer)
            if not await backoff.pause():
                raise UnknownOutcomeError(f"another call has begun transaction {id}, which is still undecided", id)

    async def _end(self, run: _Run, succeeded: bool) -> Result[None] | None:
        """Return None if the run is rolled back without a Submit."""
        result = None
        try:
            if not await run.vote(succeeded) or run.cancelled:
                await run.close(commit=False)
                if run.called or run.own_receipts():
                    await self._release(run)
                return None
            result = await self._commit(run) if run.all_receipts() or run.payloads else Result(None, run.id)
        finally:
            await run.close()
            for reset in run.after_run:
                reset(result is not None)
        if run.called and not run.all_receipts():
            await self._release(run)  # a failed call, also one of a service, may have left a branch
        await run.run_callbacks()
        return result

    async def _commit(self, run: _Run) -> Result[None]:
        own, tries = run.own_receipts(), Tries()
        body: Json = {"since": run.since, "branches": run.payloads}
        if own or run.receipts:
            body |= {"run": run.run, "receipts": run.receipts, "own_receipts": own}
        try:
            answer = await self._submit(run.id, body, tries)
        except ClusterError as error:
            answer = await self._recover(run, error, tries)
        committed = answer["outcome"] == "COMMIT"
        if not await run.close(committed) and committed:
            body |= {"receipts": run.receipts + own, "own_receipts": []}
            answer["pending"] = sorted({*answer.get("pending", ()), *map(_participant, own)})
            with suppress(ClusterError):  # the agents commit it later
                answer |= {"pending": (), **await self._submit(run.id, body, Tries())}
        return self._result(run.id, answer)

    async def _recover(self, run: _Run, error: ClusterError, tries: Tries) -> Json:
        """Handle a failed Submit. Return an answer if the run has committed nevertheless."""
        if not run.all_receipts():
            if tries.unanswered:
                raise self._unknown(error)
        elif error.reason == "RUN_REFUSED" or not tries.sent:
            await run.close(commit=False)
        else:  # a copy of the Submit may commit, even if every try was rejected
            outcome = await self._release(run)
            if outcome == "COMMIT":
                participants = [*map(_participant, run.receipts), *(branch["participant"] for branch in run.payloads)]
                return {"outcome": outcome, "pending": sorted(set(participants))}
            if outcome == "ABORT":
                await run.close(commit=False)
            elif tries.unanswered or tries.overloaded:
                raise self._unknown(error)
        if error.reason in ("EXPIRED", "WRONG_GENERATION"):
            self.cluster.doubt()
        if error.reason in ("EXPIRED", "WRONG_GENERATION", "RUN_REFUSED", "ID_REUSED"):
            raise _AgainError(error)
        raise error

    async def _submit(self, id: str, body: Json, tries: Tries) -> Json:
        body = {"id": id, "wait": "COMPLETED", "chosen_id": self.chosen_id is not None, **body}
        deadline = max(self.deadline, time.monotonic() + 1)  # a hopeless try would only make the outcome unknown
        tries.stop_runs = not body["branches"]  # with payloads, it may only be waiting for a slow vote
        answer = await self.cluster.call(self.runtime, id, "", body, deadline, tries)
        if answer.get("outcome") not in ("COMMIT", "ABORT"):
            tries.sent = tries.unanswered = True
            raise ClusterError("the response to the Submit has no outcome", id)
        return answer

    async def _release(self, run: _Run) -> str | None:
        # The tries go on after the waiting, or the locks would stay until the run's timeout.
        return await self.runtime.wait(self._send_release(run), 1)

    async def _send_release(self, run: _Run) -> str | None:
        body = {"run": run.run, "since": run.since, "receipts": run.all_receipts()}
        deadline = time.monotonic() + 10
        while True:
            tries = Tries()
            try:
                answer = await self.cluster.call(self.runtime, run.id, f"/{run.id}:release", body, deadline, tries)
                return cast("str | None", answer.get("outcome"))
            except ClusterError:
                if not body["receipts"] or not tries.sent or tries.unanswered:
                    return None  # the agents roll back at the run's timeout
            body["receipts"] = []  # one bad receipt must not keep the locks of all

    def _result(self, id: str, answer: Json) -> Result[None]:
        if _outcome(id, answer) is Outcome.ABORT:
            error = _aborted(id, answer)
            if error.code == "CONFLICT" and not self.chosen_id:
                raise _AgainError(ConflictError(str(error), id))
            raise error
        results = {
            branch["participant"]: branch[key]
            for branch in answer.get("branches", ())
            for key in ("result", "result_base64")
            if key in branch
        }
        return Result(None, id, tuple(answer.get("pending", ())), results)

    def _unknown(self, error: ClusterError) -> UnknownOutcomeError:
        message = f"transaction {error.id} may have committed: ask for its outcome with Client.get ({error})"
        return UnknownOutcomeError(message, error.id)
