"""Transactions across services and databases, with the application's own connections and ORM.

The modules ``sqlalchemy``, ``django``, ``asgi``, ``wsgi``, ``httpx`` and ``requests`` connect the frameworks of these
names, and ``adapters`` has the interface for others. ``testing`` needs no cluster.
Rules such as L5 are those of the specification for libraries, ``docs/design/libraries``.
"""

from ._client import Client, default_client, transaction
from ._errors import (
    AbortedError,
    AlreadyCommittedError,
    ClusterError,
    ConflictError,
    Error,
    MissingReceiptError,
    NoTransactionError,
    RollbackOnlyError,
    RunTimeoutError,
    SecondCallError,
    UnknownOutcomeError,
)
from ._request import (
    add_payload,
    after_commit,
    after_rollback,
    current_id,
    in_transaction,
    independent,
    local,
    set_rollback_only,
)
from ._transaction import Outcome, Result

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
    "local",
    "set_rollback_only",
    "transaction",
]
