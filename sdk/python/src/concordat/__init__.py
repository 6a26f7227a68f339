"""Transactions across services and databases, using the application's own connections and ORM.

Start a transaction with the ``transaction`` decorator or with ``Client.run``. The submodules ``sqlalchemy``,
``django``, ``asgi``, ``wsgi``, ``httpx`` and ``requests`` integrate those frameworks, and ``adapters`` provides an
unstable API for integrating others. Use ``testing`` to test your code without a cluster.

A *run* is one execution of a transaction function; every retry is a new run. Rule numbers such as L5 refer to the
library specification in ``docs/design/libraries``.
"""

from ._internal.adapters import guards as _guards
from ._internal.caller.client import Client, default_client, transaction
from ._internal.caller.options import Outcome, Result
from ._internal.caller.retry import preconditions as _preconditions
from ._internal.request.callback import after_commit, after_rollback
from ._internal.request.context import (
    add_payload,
    current_id,
    in_transaction,
    independent,
    outside,
    set_rollback_only,
)
from ._internal.request.request import guard_installers as _guard_installers
from ._internal.wire.errors import (
    AbortedError,
    AlreadyCommittedError,
    ClusterError,
    ConflictError,
    Error,
    MissingReceiptError,
    NoTransactionError,
    OverloadedError,
    RollbackOnlyError,
    RunTimeoutError,
    SecondCallError,
    UnknownOutcomeError,
)

__all__ = [
    "AbortedError",
    "AlreadyCommittedError",
    "Client",
    "ClusterError",
    "ConflictError",
    "Error",
    "MissingReceiptError",
    "NoTransactionError",
    "Outcome",
    "OverloadedError",
    "Result",
    "RollbackOnlyError",
    "RunTimeoutError",
    "SecondCallError",
    "UnknownOutcomeError",
    "add_payload",
    "after_commit",
    "after_rollback",
    "current_id",
    "default_client",
    "in_transaction",
    "independent",
    "outside",
    "set_rollback_only",
    "transaction",
]

# Register the checks that stop an unwrapped framework from bypassing a transaction. This is done here because
# the layers that run them must not import the adapters.
_guard_installers.append(_guards.install_guards)
_preconditions.append(_guards.check_django)
