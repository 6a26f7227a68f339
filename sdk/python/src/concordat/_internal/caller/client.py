"""The caller's interface."""

from __future__ import annotations

import functools
import inspect
import os
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, ParamSpec, TypeVar, overload

from ..branch.isolation import Isolation, strictest
from ..cluster.client import Cluster
from ..cluster.nodes import Node, StrPath
from ..request import testmode
from ..request.context import current
from ..request.request import Request
from ..request.serializable import NESTED_REFUSAL
from ..runtime import Asyncio, Runtime, Threads, drive
from ..wire.errors import Error
from ..wire.signing import load_keys
from .commit import Committer
from .lock_timeout import Deadlocks
from .options import Options, Outcome, Result
from .retry import Transaction
from .run import Attempts
from .testmode import CommitterInTestMode

P = ParamSpec("P")
T = TypeVar("T")


class Client:
    """A connection to a cluster, which threads and event loops can share. Durations are seconds.

    Without ``nodes``, the variables CONCORDAT_HTTP_NODES, CONCORDAT_CREDENTIALS, CONCORDAT_TOKEN and CONCORDAT_CA
    give what the arguments do not. A client without any node fails at its first use, except in test mode.

    Args:
        nodes: The URLs of the nodes' HTTP interfaces.
        credentials: A PEM file with certificate, CAs and key, or a directory with tls.crt, tls.key and ca.crt.
        token: A bearer token, instead of credentials.
        ca: A PEM file with the CAs to trust. The default is those of the credentials, or else the system's.
        signing_keys: The keys that are shared with the services, each at least 32 characters. The first signs the
            calls. The default is CONCORDAT_SIGNING_KEYS. Without a key, a transaction can make no call.
    """

    def __init__(
        self,
        nodes: Sequence[str] | None = None,
        *,
        credentials: StrPath | None = None,
        token: str | None = None,
        ca: StrPath | None = None,
        signing_keys: Sequence[str] | None = None,
    ) -> None:
        if nodes is None:
            nodes = os.environ.get("CONCORDAT_HTTP_NODES", "").replace(",", " ").split()
            credentials = credentials or os.environ.get("CONCORDAT_CREDENTIALS")
            token = token or os.environ.get("CONCORDAT_TOKEN")
            ca = ca or os.environ.get("CONCORDAT_CA")

        if isinstance(nodes, str):
            raise TypeError("nodes is a list of URLs, not a string")
        for path in filter(None, [credentials, ca]):
            os.stat(path)  # a wrong path would otherwise look like an unreachable cluster

        self._cluster = Cluster([Node(url, credentials, token, ca) for url in nodes])
        self._keys = load_keys(signing_keys)
        self._deadlocks = Deadlocks()

    def close(self) -> None:
        """Close the idle connections."""
        for node in self._cluster.nodes:
            node.close()

    def run(
        self,
        function: Callable[[], T],
        *,
        id: str | None = None,
        name: str | None = None,
        max_retries: int | None = None,
        hold: bool = False,
        one_phase_commit: bool = False,
        isolation: Isolation | None = None,
        timeout: float = 10,
        deadline: float = 30,
    ) -> Result[T]:
        """Run a function as a transaction, and commit unless it raises. Inside a run, join that run.

        The function runs again after a conflict, so give effects outside the databases to ``after_commit``.

        Args:
            function: It must begin and commit its local transactions itself.
            id: A chosen id, which commits at most once: 1 to 48 of [A-Za-z0-9._-].
            name: Transactions of one name wait only briefly for locks after one of them seems to have deadlocked.
                The default is the function's name, or the place of a lambda in the source.
            max_retries: How often the function may run again: 0 is never, and None is until the deadline.
            hold: Let services keep their database transactions open between calls. The function can then call one
                service several times, and read its own writes. Parallel calls run one after the other.
            one_phase_commit: Let a run that has used only one engine or alias commit there directly, without a prepare
                and without the cluster. That is about twice as fast. A run that has started a call, has a payload, is
                serializable or has an ``id`` commits as always, and ``Result.one_phase`` tells which way it went. A run
                that commits directly is a local transaction, and gives up what the cluster's record provides: ``get``,
                the console and the list of lost commits omit it; a former primary that still runs accepts it; and if
                the answer to its commit is lost, no callback runs, and only the data tell the outcome. Inside a run and
                in test mode it has no effect.
            isolation: The level in the caller's own databases, such as "READ COMMITTED". "SERIALIZABLE" makes the
                transaction serializable across all its databases, together with all others that ask for it. Every route
                that it calls must declare that level too.
                Such a transaction has more conflicts, so allow retries, and what the function has read is valid
                only once the transaction has committed. To go on after a failed call, or to call one database twice, it
                needs ``hold``. Payloads, independent work and read replicas fail with RollbackOnlyError, and so does a
                nested function that asks for this level in a weaker run. docs/guides/isolation.md says what holds.
            timeout: The time for one run, at most 60.
            deadline: The time for all runs and the commit.

        Raises:
            UnknownOutcomeError: The transaction may have committed. It also replaces an Exception that a signal handler
                raises during the commit. After any other Exception, this call has not committed.
            BaseException: One that is no Exception, such as KeyboardInterrupt, propagates. If the transaction may have
                committed, its ``__cause__`` is an UnknownOutcomeError, which is also logged.
        """
        options = Options(
            id, name or _name(function), max_retries, hold, one_phase_commit, isolation, timeout, deadline
        )
        return _run(self, options, function)

    async def arun(
        self,
        function: Callable[[], Awaitable[T]],
        *,
        id: str | None = None,
        name: str | None = None,
        max_retries: int | None = None,
        hold: bool = False,
        one_phase_commit: bool = False,
        isolation: Isolation | None = None,
        timeout: float = 10,
        deadline: float = 30,
    ) -> Result[T]:
        """Like ``run``, for an async function.

        A cancellation rolls back, unless the commit has been requested. The commit then goes on, and the ``__cause__``
        of the CancelledError is an UnknownOutcomeError. ``asyncio.timeout`` wraps both in a TimeoutError, which
        therefore does not prove a rollback: prefer the option ``deadline``.
        """
        options = Options(
            id, name or _name(function), max_retries, hold, one_phase_commit, isolation, timeout, deadline
        )
        return await _arun(self, options, function)

    def submit(self, payloads: Mapping[str, object], *, id: str | None = None, deadline: float = 30) -> Result[None]:
        """Commit one JSON payload for each participant. Repeating it with its id returns the first outcome."""
        begun = _begin(self, Threads(), Options(id, deadline=deadline))
        return begun.complete(begun.submit(payloads))

    async def asubmit(
        self, payloads: Mapping[str, object], *, id: str | None = None, deadline: float = 30
    ) -> Result[None]:
        """Like ``submit``."""
        begun = _begin(self, Asyncio(), Options(id, deadline=deadline))
        return await begun.acomplete(begun.submit(payloads))

    def get(self, id: str, *, deadline: float = 30) -> Outcome:
        """Return the outcome of a transaction. An unknown id is a ClusterError with the reason NOT_FOUND.

        The cluster logs no run that was rolled back before its commit, that only read, or that committed in one phase.
        """
        return drive(_begin(self, Threads(), Options(id, deadline=deadline)).get(id))

    async def aget(self, id: str, *, deadline: float = 30) -> Outcome:
        """Like ``get``."""
        return await _begin(self, Asyncio(), Options(id, deadline=deadline)).get(id)


@functools.cache
def default_client() -> Client:
    """Return the one client that the CONCORDAT_* variables configure."""
    return Client()


@overload
def transaction(function: Callable[P, T], /) -> Callable[P, T]: ...
@overload
def transaction(
    *,
    client: Client | None = None,
    name: str | None = None,
    max_retries: int | None = 0,
    hold: bool = False,
    one_phase_commit: bool = False,
    isolation: Isolation | None = None,
    timeout: float = 10,
    deadline: float = 30,
) -> Callable[[Callable[P, T]], Callable[P, T]]: ...
def transaction(
    function: Callable[..., Any] | None = None,
    /,
    *,
    client: Client | None = None,
    name: str | None = None,
    max_retries: int | None = 0,
    hold: bool = False,
    one_phase_commit: bool = False,
    isolation: Isolation | None = None,
    timeout: float = 10,
    deadline: float = 30,
) -> Callable[..., Any]:
    """Decorate a function, sync or async, so that each call is a transaction. ``Client.run`` describes the options.

    Existing code does not expect to run twice, so this retries only if ``max_retries`` says so. Otherwise it waits for
    a lock for a quarter to a half of its timeout, and then raises ConflictError.
    """

    def decorate(function: Callable[..., Any]) -> Callable[..., Any]:
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise TypeError("the body of a generator would run after the commit: return a list")
        options = Options(
            None, name or _name(function), max_retries, hold, one_phase_commit, isolation, timeout, deadline
        )

        @functools.wraps(function)
        def blocking(*args: Any, **kwargs: Any) -> Any:
            return _run(client, options, functools.partial(function, *args, **kwargs)).value

        @functools.wraps(function)
        async def asynchronous(*args: Any, **kwargs: Any) -> Any:
            return (await _arun(client, options, functools.partial(function, *args, **kwargs))).value

        return asynchronous if inspect.iscoroutinefunction(function) else blocking

    return decorate if function is None else decorate(function)


def _name(function: Callable[..., Any]) -> str:
    while isinstance(function, functools.partial):
        function = function.func

    name = getattr(function, "__qualname__", type(function).__qualname__)
    if name.endswith("<lambda>"):
        code = inspect.unwrap(function).__code__
        return f"{code.co_filename}:{code.co_firstlineno}"
    return f"{getattr(function, '__module__', '')}.{name}"


def _begin(client: Client | None, runtime: Runtime, options: Options) -> Transaction:
    if mode := testmode.active:
        attempts = Attempts(runtime, options, in_test_mode=True)
        return Transaction(attempts, CommitterInTestMode(mode, attempts), [], Deadlocks())

    client, attempts = client or default_client(), Attempts(runtime, options)
    return Transaction(attempts, Committer(client._cluster, attempts), client._keys, client._deadlocks)


def _run(client: Client | None, options: Options, function: Callable[[], Any]) -> Result[Any]:
    if request := current():  # a service that joins needs no client
        return Result(drive(_join(request, Threads(), options, function)), request.id)

    begun = _begin(client, Threads(), options)
    return begun.complete(begun.run(function))


async def _arun(client: Client | None, options: Options, function: Callable[[], Any]) -> Result[Any]:
    if request := current():
        return Result(await _join(request, Asyncio(), options, function), request.id)

    begun = _begin(client, Asyncio(), options)
    return await begun.acomplete(begun.run(function))


async def _join(request: Request, runtime: Runtime, options: Options, function: Callable[[], Any]) -> Any:
    if options.id:
        advice = "let the outermost caller choose it, or use concordat.outside() if this function may commit alone"
        raise Error(f"a nested transaction joins the run, so it cannot choose the id; {advice}", request.id)
    request.state.check()

    if options.hold and request.header.tickets is None and not request.in_test_mode:
        raise request.state.forbid(
            "a nested transaction has the option hold, but joins a transaction without it: set it on the outermost one"
        )
    if options.serializable and not request.header.serializable:
        raise request.state.forbid(NESTED_REFUSAL)

    # A branch that has begun with a weaker level refuses its next statement.
    request.state.isolation = strictest(request.state.isolation, options.isolation)
    try:
        return await runtime.call(function, request.state.remaining())
    except BaseException as error:
        request.state.nested_function_failed(error)
        raise
