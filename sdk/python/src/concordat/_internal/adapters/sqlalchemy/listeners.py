"""Calls a session's listeners of after_commit, or else those of its rollback, when the run has an outcome (L7).

Such a listener usually sends what the transaction has collected in ``session.info``, and then clears that. By the
time of the global commit, the session has expired its objects, and may serve another request. So this module keeps
what the listeners would have seen. It cannot keep data that they collect elsewhere, so the application must declare
that there is none.
"""

from __future__ import annotations

import copy
import functools
from collections.abc import Callable, Iterable
from typing import Any

from sqlalchemy import inspect, util
from sqlalchemy.orm import Session
from sqlalchemy.orm.attributes import set_committed_value

from ...request.request import Request

_BUILT_IN = {*vars(Session()), *dir(Session)} - {"info"}
_REMEDY = "let them give their effects to concordat.after_commit, and pass delay_commit_listeners=False to wrap"


def _snapshot(value: Any, depth: int = 3) -> Any:
    """Copy the containers, but not the objects in them."""
    if not depth or not isinstance(value, dict | list | set):
        return value
    result = copy.copy(value)
    if isinstance(result, dict):
        result.update({key: _snapshot(item, depth - 1) for key, item in result.items()})
    return result


def _collected(session: Session) -> dict[str, Any]:
    """Return what the application keeps on a session."""
    attributes = {"info": session.info, **vars(session)}
    return {name: _snapshot(value) for name, value in attributes.items() if name not in _BUILT_IN}


def _stand_in(session: Session, collected: dict[str, Any]) -> Session:
    """Return what listeners get instead of a session that may serve another request on its thread by then."""
    # The class's own __init__ may need arguments, and what it has set is among the collected data.
    stand_in = object.__new__(type(session))
    Session.__init__(stand_in, session.bind)
    vars(stand_in).update(collected)
    return stand_in


class RollbackListeners:
    """Those of one session in one request. They learn once that the run has undone the session's local commits."""

    def __init__(self, request: Request, session: Session, own: Callable[[Session], None]) -> None:
        self._request = request
        self._session = session
        self._own = own
        self._collected: dict[str, Any] | None = None  # at the latest commit

    def note_commit(self, on_loop: bool) -> None:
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

        if self._collected is None:
            request.add_callback(functools.partial(util.greenlet_spawn, call) if on_loop else call, on_rollback=True)
        self._collected = _collected(session)


class CommitListeners:
    """Those of one session in one request."""

    def __init__(
        self, request: Request, session: Session, own: Callable[[Session], None], on_rollback: RollbackListeners
    ) -> None:
        self._request = request
        self._on_rollback = on_rollback
        self._session = self._argument = session
        self._own = own
        self._initial = _collected(session)
        self._at_commits: list[dict[str, Any]] = []
        self._suspended: Any = None

    def intercept(self, on_loop: bool, declared: bool) -> None:
        """Replace the listeners for the commit in progress. SQLAlchemy has no event that could stop them."""
        dispatch: Any = self._session.dispatch
        # A session may have several connections, and a connection may outlive its session.
        if self._suspended is not None or not self._session.in_transaction():
            return

        self._on_rollback.note_commit(on_loop)

        def delay(session: Session) -> None:
            self.restore()
            self._own(session)
            if not self._request.state.ended:  # otherwise this only ends a transaction that has read
                self._delay(listeners, on_loop, declared)

        if listeners := [listener for listener in dispatch.after_commit if listener is not self._own]:
            self._suspended, dispatch.after_commit = dispatch.after_commit, delay

    def restore(self) -> None:
        dispatch: Any = self._session.dispatch
        if self._suspended is not None:
            dispatch.after_commit, self._suspended = self._suspended, None

    def _delay(self, listeners: Iterable[Callable[[Session], object]], on_loop: bool, declared: bool) -> None:
        self._at_commits.append(_collected(self._session))
        if not declared:
            self._request.state.forbid(
                "the session has after_commit listeners, which would run although the transaction may still roll back: "
                f"{_REMEDY}. If they keep their data only on the session, pass delay_commit_listeners=True instead"
            )
        if self._request.state.failure:  # an exception here would leave the session in the middle of its commit
            return

        loaded = [(instance, dict(inspect(instance).dict)) for instance in self._session]

        def call() -> None:
            for instance, values in loaded:
                if (state := inspect(instance)).detached:  # it cannot load what the commit has expired
                    for name in state.unloaded & values.keys():
                        set_committed_value(instance, name, values[name])
            for listener in listeners:
                listener(self._argument)

        self._request.add_callback(functools.partial(util.greenlet_spawn, call) if on_loop else call)

    def check(self) -> None:
        """Only the listeners know which part of the collected data belongs to which local transaction."""
        if any(collected != _collected(self._session) for collected in self._at_commits):
            self._request.state.forbid(
                "the session's after_commit listeners must wait for the global commit, but session.info or an "
                f"attribute has changed since their local commit: commit once, or {_REMEDY}"
            )

    def detach(self) -> None:
        """Take the collected data off the session, whose next commit would otherwise send it."""
        if not self._at_commits or self._at_commits[-1] == self._initial:
            return

        self._argument = _stand_in(self._session, self._at_commits[-1])
        for name in _collected(self._session):
            del vars(self._session)[name]
        vars(self._session).update(self._initial)
