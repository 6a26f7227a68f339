"""The options and result types of a transaction."""

import enum
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from ..branch.isolation import Isolation, check_level
from ..wire.names import ID, MAX_TIMEOUT

DEFAULT_DEADLINE = 30


class Outcome(enum.Enum):
    """The cluster's decision about a transaction, as returned by ``Client.get``."""

    COMMIT = "COMMIT"
    ABORT = "ABORT"
    UNDECIDED = "UNDECIDED"


@dataclass(frozen=True)
class Result[T]:
    """The result of a committed transaction."""

    value: T
    """The transaction function's return value."""
    id: str
    pending: Sequence[str] = ()
    """The participants that have yet to apply the commit. Until they do, queries on them may not see the writes."""
    results: Mapping[str, Any] = field(default_factory=dict)
    """The result of each payload, keyed by participant. Results that are not JSON are base64-encoded strings."""
    one_phase: bool = False
    """Whether the run committed without the cluster. See the ``one_phase_commit`` option of ``Client.run``."""


@dataclass(frozen=True)
class Options:
    """The validated options of a transaction, which are documented in ``Client.run``."""

    id: str | None = None
    name: str = ""
    max_retries: int | None = None  # the default is for ``submit``, which has no function to repeat
    hold: bool = False
    one_phase_commit: bool = False
    isolation: Isolation | None = None
    timeout: float = MAX_TIMEOUT
    deadline: float = DEFAULT_DEADLINE
    read_waits: bool = True

    def __post_init__(self) -> None:
        if self.id is not None and not re.fullmatch(ID, self.id):
            raise ValueError(f"id must be 1 to 48 characters from [A-Za-z0-9._-], not only dots; got {self.id!r}")
        if not 0 < self.timeout <= MAX_TIMEOUT or self.deadline <= 0:
            raise ValueError(f"timeout and deadline must be above 0, and timeout at most {MAX_TIMEOUT:g} seconds")
        if self.max_retries is not None and self.max_retries < 0:
            raise ValueError("max_retries must be at least 0, or None for retries until the deadline")
        check_level(self.isolation)

    @property
    def serializable(self) -> bool:
        """Whether the transaction must be serializable across databases (L17)."""
        return self.isolation == "SERIALIZABLE"
