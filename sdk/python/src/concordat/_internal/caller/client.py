"""The public API for starting transactions: ``Client`` and the ``transaction`` decorator.

``Client.run`` calls application code and retries it after a conflict; each execution is called a *run*.
``Client.submit`` runs no application code, and instead sends the cluster a description of each participant's work (a
*payload*).
"""

import functools
import inspect
import os
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, overload

from ..branch.isolation import Isolation, strictest
from ..cluster.client import Cluster
from ..cluster.credentials import StrPath, check_files
from ..cluster.nodes import Node
from ..request import testmode
from ..request.context import current
from ..request.handover import check_handover
from ..request.request import Request
from ..request.serializable import NESTED_REFUSAL
from ..runtime import Asyncio, Runtime, Threads, drive
from ..wire.errors import Error
from ..wire.problem import Problem
from ..wire.signing import load_keys
from .commit import Committer
from .limiter import Limiter
from .lock_timeout import Deadlocks
from .options import Options, Outcome, Result
from .retry import Transaction
from .run import Attempts
from .testmode import CommitterInTestMode


class Client:
    """A client for a Concordat cluster. It can be shared by threads and event loops. All durations are in seconds.

    If ``nodes`` is omitted, missing arguments are read from the environment variables CONCORDAT_HTTP_NODES,
    CONCORDAT_CREDENTIALS, CONCORDAT_TOKEN and CONCORDAT_CA. A client with no nodes fails on first use, except in test
    mode.

    Args:
        nodes: The URLs of the nodes' HTTP interfaces.
        credentials: A PEM file containing the client certificate, CA certificates and private key, or a directory
            containing tls.crt, tls.key and ca.crt.
        token: A bearer token, as an alternative to ``credentials``.
        ca: A PEM file of trusted CAs. Defaults to the CAs in ``credentials``, or else the system's trust store.
        signing_keys: The keys shared with services, each at least 32 characters long. The first key signs outgoing
            calls. Defaults to CONCORDAT_SIGNING_KEYS. Without a key, transactions cannot call services.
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
            nodes = [os.environ.get("CONCORDAT_HTTP_NODES", "")]
            credentials = credentials or os.environ.get("CONCORDAT_CREDENTIALS", "").strip()
            token = token or os.environ.get("CONCORDAT_TOKEN")
            ca = ca or os.environ.get("CONCORDAT_CA", "").strip()

        if isinstance(nodes, str):
            raise TypeError("nodes must be a list of URLs, not a string")
        check_files(credentials, ca)

        urls = " ".join(nodes).replace(",", " ").split()
        self._cluster = Cluster([Node(url, credentials, token, ca) for url in urls])
        self._keys = load_keys(signing_keys)
        self._deadlocks = Deadlocks()
        self._limiters: dict[int, Limiter] = {}  # keyed by process id, because locks and runs do not survive a fork

    def close(self) -> None:
        """Close the idle connections."""
        for node in self._cluster.nodes:
            node.close()
        self._cluster.outage.end()

    def run[T](
        self,
        function: Callable[[], T],
        *,
        id: str | None = None,
        name: str | None = None,
        max_retries: int | None = 0,
        hold: bool = False,
        one_phase_commit: bool = False,
        isolation: Isolation | None = None,
        read_waits: bool = True,
        timeout: float = 10,
        deadline: float = 30,
    ) -> Result[T]:
        """Run a function in a transaction, and commit unless it raises. If a transaction is active, join it.

        Only the databases roll back, so use ``after_commit`` for side effects such as sending email.

        Args:
            function: Called without arguments. It must begin and commit its own local transactions.
            id: An idempotency key: at most one transaction with this id commits. It consists of 1 to 48 characters from
                [A-Za-z0-9._-]. By default, every run gets a random id.
            name: Groups similar transactions. After a deadlock, runs with the same name that may be retried
                temporarily wait only briefly for locks, so that further ones end sooner. Defaults to the
                function's name, or a lambda's file and line.
            max_retries: How often the function may run again after a conflict. None retries until the deadline. A retry
                repeats the side effects of the function and of the handlers that it calls. Without retries, a statement
                may wait for an ordinary transaction until ``timeout``, and for another run for a quarter to a half of
                that. The victim of a deadlock gets a ConflictError at once.
            hold: Let services keep their database transactions open between calls, so that the function can call a
                service several times and read its own writes. Concurrent calls are sent one at a time.
            one_phase_commit: If the run used only one SQLAlchemy engine or Django alias, commit directly in that
                database, without preparing or contacting the cluster. This is about twice as fast. ``Result.one_phase``
                reports whether the run committed this way.

                The option is ignored in nested transactions and in test mode. It is also ignored if the run calls a
                service, adds a payload, is serializable or has an ``id``.

                Bypassing the cluster has three drawbacks. First, the transaction does not appear in ``get``, the
                console or the list of lost commits. Second, after a database failover, the commit could go to a former
                primary that is still running. Third, if the response to the commit is lost, no callback runs, and you
                must check the data to learn the outcome.
            isolation: The isolation level in the caller's own databases, such as "READ COMMITTED".

                "SERIALIZABLE" applies to all of the transaction's databases: serializable transactions behave as if
                they ran one at a time. This holds only relative to other transactions at that level. Every route that
                the function calls must declare that level too. See docs/guides/isolation.md for the exact guarantees.

                Serializable transactions conflict more often, so allow retries. Wait until the transaction has
                committed before you rely on any data that the function read. Set ``hold`` if the function needs to
                continue after a failed call, or if two of its calls use the same database.

                A serializable transaction cannot use a payload, a read replica or work declared as independent. It
                also cannot be nested in a transaction with weaker isolation. These cases raise RollbackOnlyError.
            read_waits: Whether the function's own reads wait for undecided transactions if they decide a write. Turn
                this off if it locks those rows. A nested transaction keeps the setting of the one that it joins.
            timeout: The time limit for each run, at most 60 seconds.
            deadline: The total time limit for all runs and the commit, in seconds. With more than the default, the
                transaction also waits through an outage of the cluster, instead of failing after 5 s.

        Returns:
            A Result containing the function's return value and the transaction id.

        Raises:
            UnknownOutcomeError: The transaction may have committed. If ``run`` raises any other Exception, this call
                did not commit. To keep that guarantee, an Exception raised by a signal handler during the commit is
                replaced with UnknownOutcomeError.
            BaseException: Exceptions that do not derive from Exception, such as KeyboardInterrupt, always propagate. If
                the transaction may have committed, their ``__cause__`` is an UnknownOutcomeError, which is also logged.
        """
        options = Options(
            id, name or _name(function), max_retries, hold, one_phase_commit, isolation, timeout, deadline, read_waits
        )
        return _run(self, options, function)

    async def arun[T](
        self,
        function: Callable[[], Awaitable[T]],
        *,
        id: str | None = None,
        name: str | None = None,
        max_retries: int | None = 0,
        hold: bool = False,
        one_phase_commit: bool = False,
        isolation: Isolation | None = None,
        read_waits: bool = True,
        timeout: float = 10,
        deadline: float = 30,
    ) -> Result[T]:
        """Like ``run``, but for an async function.

        Cancelling the task rolls the transaction back, unless the commit has already been requested. In that case the
        commit continues, and the CancelledError has an UnknownOutcomeError as its ``__cause__``. ``asyncio.timeout``
        raises TimeoutError in both cases, so that error does not prove a rollback. Prefer the ``deadline`` option.
        """
        options = Options(
            id, name or _name(function), max_retries, hold, one_phase_commit, isolation, timeout, deadline, read_waits
        )
        return await _arun(self, options, function)

    def submit(
        self, payloads: Mapping[str, object], *, id: str | None = None, name: str | None = None, deadline: float = 30
    ) -> Result[None]:
        """Atomically commit JSON payloads, keyed by participant name.

        Repeating the call with the same ``id`` reports the original outcome. ``name`` groups similar transactions in
        ``concordat tx list``, the statistics and the console.
        """
        begun = _begin(self, Threads(), Options(id, name or "", deadline=deadline))
        return begun.complete(begun.submit(payloads))

    async def asubmit(
        self, payloads: Mapping[str, object], *, id: str | None = None, name: str | None = None, deadline: float = 30
    ) -> Result[None]:
        """The asyncio version of ``submit``."""
        begun = _begin(self, Asyncio(), Options(id, name or "", deadline=deadline))
        return await begun.acomplete(begun.submit(payloads))

    def get(self, id: str, *, deadline: float = 30) -> Outcome:
        """Return the outcome of a transaction.

        Raises:
            ClusterError: The lookup failed. The reason is NOT_FOUND if the cluster has no record of the id. The cluster
                does not log runs that rolled back before requesting a commit, that only read, or that committed in one
                phase.
        """
        return drive(_begin(self, Threads(), Options(id, deadline=deadline)).get(id))

    async def aget(self, id: str, *, deadline: float = 30) -> Outcome:
        """The asyncio version of ``get``."""
        return await _begin(self, Asyncio(), Options(id, deadline=deadline)).get(id)


@functools.cache
def default_client() -> Client:
    """Return the shared client, which is configured by the CONCORDAT_* environment variables."""
    return Client()


@overload
def transaction[**P, T](function: Callable[P, T], /) -> Callable[P, T]: ...
@overload
def transaction[**P, T](
    *,
    client: Client | None = None,
    name: str | None = None,
    max_retries: int | None = 0,
    hold: bool = False,
    one_phase_commit: bool = False,
    isolation: Isolation | None = None,
    read_waits: bool = True,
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
    read_waits: bool = True,
    timeout: float = 10,
    deadline: float = 30,
) -> Callable[..., Any]:
    """Decorate a sync or async function so that each call runs in a transaction. See ``Client.run`` for the options.

    ``client`` defaults to ``default_client()``.
    """

    def decorate(function: Callable[..., Any]) -> Callable[..., Any]:
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise TypeError(
                Problem("wrong-context", "the body of a generator would run after the commit: return a list")
            )
        options = Options(
            None, name or _name(function), max_retries, hold, one_phase_commit, isolation, timeout, deadline, read_waits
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
    """Return the default transaction name: the function's qualified name, or a lambda's file and line."""
    while isinstance(function, functools.partial):
        function = function.func

    name = getattr(function, "__qualname__", type(function).__qualname__)
    if name.endswith("<lambda>"):
        code = inspect.unwrap(function).__code__
        return f"{code.co_filename}:{code.co_firstlineno}"
    return f"{getattr(function, '__module__', '')}.{name}"


def _begin(client: Client | None, runtime: Runtime, options: Options) -> Transaction:
    """Set up the retry loop for one invocation, using a simulated cluster in test mode."""
    if mode := testmode.active:
        attempts = Attempts(runtime, options, in_test_mode=True)
        return Transaction(attempts, CommitterInTestMode(mode, attempts), [], Deadlocks(), Limiter())

    client, attempts = client or default_client(), Attempts(runtime, options)
    process = os.getpid()
    limiter = client._limiters.get(process) or client._limiters.setdefault(process, Limiter())
    committer = Committer(client._cluster, attempts, limiter.unreported)
    return Transaction(attempts, committer, client._keys, client._deadlocks, limiter)


def _run(client: Client | None, options: Options, function: Callable[[], Any]) -> Result[Any]:
    if request := current():  # joining an active transaction needs no client
        return Result(drive(_join(request, Threads(), options, function)), request.id)

    check_handover()
    begun = _begin(client, Threads(), options)
    return begun.complete(begun.run(function))


async def _arun(client: Client | None, options: Options, function: Callable[[], Any]) -> Result[Any]:
    if request := current():
        return Result(await _join(request, Asyncio(), options, function), request.id)

    check_handover()
    begun = _begin(client, Asyncio(), options)
    return await begun.acomplete(begun.run(function))


async def _join(request: Request, runtime: Runtime, options: Options, function: Callable[[], Any]) -> Any:
    """Run a nested transaction function as part of the active transaction, if its options are compatible."""
    if options.id:
        advice = (
            "let the outermost caller choose it, or use concordat.outside() if this function may commit independently"
        )
        raise Error(
            Problem("wrong-context", f"a nested transaction joins the run, so it cannot choose the id; {advice}"),
            request.id,
        )
    request.state.check()

    # ``tickets``, which identifies the run's holds, is None unless the outermost function enabled holds.
    if options.hold and request.header.tickets is None and not request.in_test_mode:
        raise request.state.forbid(
            Problem(
                "wrong-context",
                "a nested transaction has the hold option, but joins a transaction without it: set it on the outermost "
                "one",
            )
        )
    if options.serializable and not request.header.serializable:
        raise request.state.forbid(NESTED_REFUSAL)

    # If a branch has already begun at a weaker level, its next statement will fail.
    request.state.isolation = strictest(request.state.isolation, options.isolation)
    try:
        return await runtime.call(function, request.state.remaining())
    except BaseException as error:
        request.state.nested_function_failed(error)
        raise
