"""Defers a session's commit and rollback listeners until the distributed transaction's outcome is known (L7).

Inside a distributed transaction, ``session.commit()`` is only a *local* commit. It releases a savepoint, and the work
can still be rolled back until the *global* commit.

A typical ``after_commit`` listener sends the events that the transaction collected in ``session.info``, and then clears
them. By the time of the global commit, however, the session has expired its objects and may be serving another request.
This module therefore saves the state that the listeners would have seen. It cannot save data stored outside the
session, so the application must declare that its listeners keep all their data on the session.
"""

import copy
import functools
from collections.abc import Callable, Iterable
from typing import Any

from sqlalchemy import inspect, util
from sqlalchemy.orm import Session
from sqlalchemy.orm.attributes import set_committed_value

from ...request.request import Request
from ...wire.problem import Problem

# The attributes of a plain Session. Any others, and ``info``, are assumed to contain the application's data.
_BUILT_IN = {*vars(Session()), *dir(Session)} - {"info"}
_REMEDY = (
    "make the listeners defer their side effects with concordat.after_commit, and pass delay_commit_listeners=False to "
    "wrap"
)


def _snapshot(value: Any, depth: int = 3) -> Any:
    """Copy a dict, list or set, recursing into dict values up to ``depth`` levels. Other objects are shared."""
    if not depth or not isinstance(value, dict | list | set):
        return value
    result = copy.copy(value)
    if isinstance(result, dict):
        result.update({key: _snapshot(item, depth - 1) for key, item in result.items()})
    return result


def _collected(session: Session) -> dict[str, Any]:
    """Return a snapshot of ``session.info`` and of any attributes that the application added to the session."""
    attributes = {"info": session.info, **vars(session)}
    return {name: _snapshot(value) for name, value in attributes.items() if name not in _BUILT_IN}


def _stand_in(session: Session, collected: dict[str, Any]) -> Session:
    """Return a substitute session for the deferred listeners, as the original may be reused before they run."""
    # Skip the subclass's __init__, which may require arguments. The attributes that it set are in ``collected``.
    stand_in = object.__new__(type(session))
    Session.__init__(stand_in, session.bind)
    vars(stand_in).update(collected)
    return stand_in


class RollbackListeners:
    """Calls a session's rollback listeners, once per request, if the run rolls back after a local commit."""

    def __init__(self, request: Request, session: Session, own: Callable[[Session], None]) -> None:
        """``own`` is the library's rollback listener, which is excluded from the deferred listeners."""
        self._request = request
        self._session = session
        self._own = own
        self._collected: dict[str, Any] | None = None  # the session's data at its latest commit

    def note_commit(self, on_loop: bool) -> None:
        """At a local commit, arrange for the listeners to run if the distributed transaction rolls back.

        ``on_loop`` is True for an asyncio engine, whose listeners must run in a SQLAlchemy greenlet.
        """
        request, session = self._request, self._session
        dispatch: Any = session.dispatch
        listeners = [listener for listener in dispatch.after_rollback if listener is not self._own]
        soft_listeners = list(dispatch.after_soft_rollback)
        if not (listeners or soft_listeners) or request.state.ended or request.state.failure:
            return

        transaction = session.get_transaction()

        def call() -> None:
            argument = _stand_in(session, self._collected or {})
            for listener in listeners:
                listener(argument)
            for listener in soft_listeners:
                listener(argument, transaction)

        # Register the callback only at the first commit. Later commits just update the data that it will see.
        if self._collected is None:
            request.add_callback(functools.partial(util.greenlet_spawn, call) if on_loop else call, on_rollback=True)
        self._collected = _collected(session)


class CommitListeners:
    """The ``after_commit`` listeners of one session in one request."""

    def __init__(
        self, request: Request, session: Session, own: Callable[[Session], None], on_rollback: RollbackListeners
    ) -> None:
        """``own`` is the library's own commit listener, which still runs at the local commit."""
        self._request = request
        self._on_rollback = on_rollback
        # ``_argument`` is the session that the listeners will receive. ``detach`` may replace it with a stand-in.
        self._session = self._argument = session
        self._own = own
        # The application's data on the session when this request first used it, and at each local commit.
        self._initial = _collected(session)
        self._at_commits: list[dict[str, Any]] = []
        # The session's real listeners, while ``intercept`` has swapped them out.
        self._suspended: Any = None

    def intercept(self, on_loop: bool, declared: bool) -> None:
        """Swap out the listeners for the commit in progress, because SQLAlchemy offers no way to suppress them.

        ``on_loop`` is True for an asyncio engine. ``declared`` means that the application passed
        ``delay_commit_listeners=True``.
        """
        dispatch: Any = self._session.dispatch
        # This method is called once for each connection that commits. Do nothing if another of the session's
        # connections has already done the swap, or if the connection is being used after its session has ended.
        if self._suspended is not None or not self._session.in_transaction():
            return

        self._on_rollback.note_commit(on_loop)

        def delay(session: Session) -> None:
            self.restore()
            self._own(session)
            if not self._request.state.ended:  # a commit after the request has ended has no writes to announce
                self._delay(listeners, on_loop, declared)

        if listeners := [listener for listener in dispatch.after_commit if listener is not self._own]:
            self._suspended, dispatch.after_commit = dispatch.after_commit, delay

    def restore(self) -> None:
        """Put back the listeners that ``intercept`` swapped out."""
        dispatch: Any = self._session.dispatch
        if self._suspended is not None:
            dispatch.after_commit, self._suspended = self._suspended, None

    def _delay(self, listeners: Iterable[Callable[[Session], object]], on_loop: bool, declared: bool) -> None:
        """Schedule the listeners for the global commit, or fail the run if the application has not allowed that."""
        self._at_commits.append(_collected(self._session))
        if not declared:
            self._request.state.forbid(
                Problem(
                    "early-side-effect",
                    "the session has after_commit listeners, which would run while the transaction can still roll "
                    f"back: {_REMEDY}. If they keep their data only on the session, pass delay_commit_listeners=True "
                    "instead",
                )
            )
        if self._request.state.failure:  # do not raise here: that would leave the session in mid-commit
            return

        # SQLAlchemy is about to expire the session's objects. Save their attributes for the listeners to read.
        loaded = [(instance, dict(inspect(instance).dict)) for instance in self._session]

        def call() -> None:
            for instance, values in loaded:
                if (state := inspect(instance)).detached:  # a detached object cannot reload expired attributes
                    for name in state.unloaded & values.keys():
                        set_committed_value(instance, name, values[name])
            for listener in listeners:
                listener(self._argument)

        self._request.add_callback(functools.partial(util.greenlet_spawn, call) if on_loop else call)

    def check(self) -> None:
        """Fail the run if the session's data changed after a local commit.

        Suppose a handler collects an event in ``session.info`` and commits, and then collects another and rolls back.
        The first event is still in ``session.info``, because the listeners that would clear it have been deferred. At
        the global commit, the listeners would see both events, and the library cannot tell which one was committed.
        """
        if any(collected != _collected(self._session) for collected in self._at_commits):
            self._request.state.forbid(
                Problem(
                    "early-side-effect",
                    "the session's after_commit listeners must wait for the global commit, but session.info or an "
                    f"attribute has changed since their local commit: commit once, or {_REMEDY}",
                )
            )

    def detach(self) -> None:
        """Move the collected data to a stand-in session, and reset the real one for its next user.

        The listeners have not cleared that data yet, so the session's next commit would otherwise send this request's
        events.
        """
        if not self._at_commits or self._at_commits[-1] == self._initial:
            return

        self._argument = _stand_in(self._session, self._at_commits[-1])
        for name in _collected(self._session):
            del vars(self._session)[name]
        vars(self._session).update(self._initial)
