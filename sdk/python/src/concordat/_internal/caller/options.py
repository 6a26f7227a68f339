"""What the application passes to a transaction, and what it gets back."""

from __future__ import annotations

import enum
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Generic, TypeVar

from ..branch.isolation import Isolation, check_level
from ..wire.names import ID, MAX_TIMEOUT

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
    one_phase: bool = False
    """Whether the run has committed without the cluster: see the option ``one_phase_commit`` of ``Client.run``."""


@dataclass(frozen=True)
class Options:
    """See Client.run."""

    id: str | None = None
    name: str = ""
    max_retries: int | None = None
    hold: bool = False
    one_phase_commit: bool = False
    isolation: Isolation | None = None
    timeout: float = MAX_TIMEOUT
    deadline: float = 30

    def __post_init__(self) -> None:
        if self.id is not None and not re.fullmatch(ID, self.id):
            raise ValueError(f"id must be 1 to 48 of [A-Za-z0-9._-], not only dots; got {self.id!r}")
        if not 0 < self.timeout <= MAX_TIMEOUT or self.deadline <= 0:
            raise ValueError(f"timeout and deadline must be above 0, and timeout at most {MAX_TIMEOUT:g} seconds")
        if self.max_retries is not None and self.max_retries < 0:
            raise ValueError("max_retries must be at least 0, or None for retries until the deadline")
        check_level(self.isolation)

    @property
    def serializable(self) -> bool:
        """Whether the transaction must be serializable across databases (L17)."""
        return self.isolation == "SERIALIZABLE"
